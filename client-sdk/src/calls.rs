//! The calls of [`Client`] as data, for programs that name a call at run time.
//!
//! A management call is defined once, as an async method of [`Client`] with the attribute
//! `#[call]`. From its signature and its documentation come:
//!
//! - the method of [`crate::blocking::Client`];
//! - its [`Call`] in [`all`], which takes a JSON object and returns JSON. This is what `ogee_call`
//!   in C and the Python package use;
//! - its typed Python methods and result classes, and its entry in `docs/guide/calls.md`, which
//!   `tests/generated.rs` writes;
//! - its REST route and that route's OpenAPI description, if the attribute names one.
//!
//! | attribute | meaning |
//! | --- | --- |
//! | `#[calls("tenants")]` on the `impl` | the group in the documentation |
//! | `#[call]` on a method | a call without a derived route |
//! | `#[call(put = "/v1/tenants/{name}")]` | the HTTP method and path; `{name}` is a parameter |
//! | `#[call(…, status = 201)]` | the status of a success; by default 200, or 204 without a result |
//! | `#[call(…, field = "token")]` | the response is an object with the result in this field |
//! | `#[call(default)]` on a parameter | it may be left out; an `Option` always may |
//! | `#[call(default = VALUE)]` | the same, with another default than that of its type |
//! | `#[call(required)]` | an `Option` that must be given, even if as null |
//! | `#[call(flatten)]` | the fields of this struct are arguments of their own |
//! | `#[call(query)]` | REST takes it from the query, although the request has a body |

use crate::{Client, Error, ErrorKind, Result};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use utoipa::ToSchema;

/// Every call, in the order of the documentation.
pub fn all() -> impl Iterator<Item = &'static Call> {
    [
        crate::client::CALLS,
        crate::keys::CALLS,
        crate::owner::CALLS,
        crate::restore::CALLS,
        crate::policies::CALLS,
        crate::pools::CALLS,
        crate::moves::CALLS,
        crate::tasks::CALLS,
        crate::tenants::CALLS,
        crate::mirrors::CALLS,
        crate::mirrors::peers::CALLS,
        crate::mirrors::settings::CALLS,
        crate::nvme::CALLS,
    ]
    .into_iter()
    .flatten()
}

/// A call that has not ended yet. Its result is JSON.
pub type Reply = BoxFuture<'static, Result<String>>;

/// One method of [`Client`].
#[derive(Debug)]
pub struct Call {
    /// The name of the method.
    pub name: &'static str,
    /// The group under which the documentation lists it.
    pub group: &'static str,
    /// Its REST route, if that is derived from it.
    pub route: Option<Route>,
    /// The names of the method's parameters, in their order.
    pub parameters: &'static [&'static str],
    /// The parameters that REST takes from the query even if the request has a body.
    pub in_query: &'static [&'static str],
    /// Describes its arguments and its result.
    pub signature: fn() -> Signature,
    /// Reads the arguments from a JSON object. Nothing happens until the reply is awaited.
    pub start: fn(Client, Value) -> serde_json::Result<Reply>,
    pub(crate) rustdoc: &'static str,
}

impl Call {
    /// Its documentation as Markdown, without Rust's links and paths.
    pub fn doc(&self) -> String {
        let lines = Vec::from_iter(self.rustdoc.lines().map(str::trim));
        without_links(&lines.join("\n").replace("# Errors\n", "Errors: "))
    }
}

/// Turns the links of rustdoc into plain text: `` [`crate::A::b`] `` becomes `` `b` ``.
pub fn without_links(rustdoc: &str) -> String {
    let mut text = String::new();
    let mut rest = rustdoc;
    while let Some((before, link)) = rest.split_once('[')
        && let Some((label, after)) = link.split_once(']')
    {
        text += before;
        match label.rsplit_once("::") {
            Some((_, last)) => text += &format!("`{last}"),
            None => text += label,
        }
        let target = after.strip_prefix('(').and_then(|target| target.split_once(')'));
        rest = target.map_or(after, |(_, after)| after);
    }
    text + rest
}

/// Where the REST API serves a call.
#[derive(Debug, Clone, Copy)]
pub struct Route {
    /// The HTTP method in lower case. A `get` only reads, and a `put` is idempotent.
    pub method: &'static str,
    /// Its `{placeholders}` are arguments. For a call without the parameter `volume`, `{volume}`
    /// and `{snapshot}` together are the argument `snapshot`.
    pub path: &'static str,
    /// The status of a success, if it is not the default.
    pub status: Option<u16>,
    /// The response is an object that has the result in this field.
    pub field: Option<&'static str>,
}

/// The types of a call, as JSON schemas in the dialect of OpenAPI 3.1.
#[derive(Debug, Clone, Default)]
pub struct Signature {
    /// The fields of the JSON object that the call takes.
    pub arguments: Map<String, Value>,
    /// The arguments that cannot be left out.
    pub required: BTreeSet<String>,
    /// `None` if it returns nothing, which is `null` in JSON.
    pub result: Option<Value>,
    /// The named types to which the other schemas refer.
    pub types: BTreeMap<String, Value>,
}

impl Signature {
    pub(crate) fn of<Arguments: ToSchema, Reply: ToSchema>() -> Self {
        let mut types = vec![];
        Arguments::schemas(&mut types);
        Reply::schemas(&mut types);
        let json = |schema| serde_json::to_value(schema).expect("a schema is JSON");
        let mut signature = Self {
            result: json(Reply::schema())["properties"].get("result").cloned(),
            types: types.into_iter().map(|(name, schema)| (name, json(schema))).collect(),
            ..Self::default()
        };
        signature.add_arguments(&json(Arguments::schema()));
        signature
    }

    /// Adds the fields of an object, and of the structs that are flattened into it.
    fn add_arguments(&mut self, schema: &Value) {
        if let Some(name) = type_name(schema) {
            self.add_arguments(&self.types[name].clone());
        }
        for part in schema["allOf"].as_array().into_iter().flatten() {
            self.add_arguments(part);
        }
        self.arguments.extend(schema["properties"].as_object().cloned().unwrap_or_default());
        let required = schema["required"].as_array().into_iter().flatten();
        self.required.extend(required.filter_map(|name| Some(name.as_str()?.to_owned())));
    }
}

/// The name in [`Signature::types`] to which a schema refers, if it is a reference.
pub fn type_name(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.rsplit('/').next()
}

/// A duration in seconds.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "f64", into = "f64")]
#[schema(value_type = f64)]
pub(crate) struct Seconds(pub(crate) Duration);

impl From<Seconds> for f64 {
    fn from(seconds: Seconds) -> Self {
        seconds.0.as_secs_f64()
    }
}

impl TryFrom<f64> for Seconds {
    type Error = std::time::TryFromFloatSecsError;

    fn try_from(seconds: f64) -> Result<Self, Self::Error> {
        Duration::try_from_secs_f64(seconds).map(Self)
    }
}

pub(crate) fn to_json(result: impl Serialize) -> String {
    serde_json::to_string(&result).expect("the keys of all maps are strings")
}

impl Client {
    /// Makes the call with this name. `arguments` is a JSON object with a field for each parameter,
    /// and the result is JSON too. `docs/guide/calls.md` lists the calls.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidArgument`] for an unknown call, or for unknown, missing or malformed
    /// arguments. Otherwise those of the call.
    pub fn call(&self, name: &str, arguments: &str) -> Result<Reply> {
        let invalid = |why: String| Error::new(ErrorKind::InvalidArgument, why);
        let call = all().find(|call| call.name == name);
        let call = call.ok_or_else(|| invalid(format!("there is no call {name:?}")))?;
        let started = serde_json::from_str(arguments)
            .and_then(|arguments| (call.start)(self.clone(), Value::Object(arguments)));
        started.map_err(|why| invalid(format!("the arguments of {name}: {why}")))
    }
}
