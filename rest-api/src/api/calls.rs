//! The routes that are derived from the calls of the SDK, and their OpenAPI description. See
//! [`ogee_sdk::calls`].
//!
//! A call's arguments come from the path. Those that are not in the path are in the query of a
//! `GET` or a `DELETE`, and otherwise in the body. A list is returned as a single page, in the same
//! form as the lists that have cursors.

use super::Api;
use super::input::{Body, Filter, Parted, malformed};
use super::problem::Problem;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use axum::{Router, extract::State};
use ogee_sdk::calls::{self, Call, Route, Signature};
use serde_json::{Map, Value, json};
use std::sync::Arc;

/// Where a request has an argument.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Path,
    Query,
    Body,
}

struct Operation {
    call: &'static Call,
    route: Route,
    signature: Signature,
}

fn operations() -> impl Iterator<Item = Operation> {
    calls::all().filter_map(|call| {
        Some(Operation { call, route: call.route?, signature: (call.signature)() })
    })
}

pub(super) fn routes() -> Router<Arc<Api>> {
    operations().map(Arc::new).fold(Router::new(), |router, operation| {
        let Route { method, path, .. } = operation.route;
        let method: Method = method.to_uppercase().parse().expect("the macro has checked it");
        let handler = move |State(api): State<Arc<Api>>, request: Request| async move {
            operation.answer(&api, request).await
        };
        router.route(path, on(MethodFilter::try_from(method).expect("a usual method"), handler))
    })
}

/// Adds the derived routes and their types to an OpenAPI document.
pub(super) fn describe(document: &mut Value) {
    for operation in operations() {
        document["paths"][operation.route.path][operation.route.method] = operation.description();
        for (name, schema) in operation.signature.types {
            document["components"]["schemas"][name] = schema;
        }
    }
}

impl Operation {
    fn placeholders(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.route.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
    }

    fn place_of(&self, name: &str) -> Place {
        if self.placeholders().any(|placeholder| placeholder == name) {
            Place::Path
        } else if ["get", "delete"].contains(&self.route.method)
            || self.call.in_query.contains(&name)
        {
            Place::Query
        } else {
            Place::Body
        }
    }

    fn arguments_in(&self, place: Place) -> impl Iterator<Item = (&String, &Value)> {
        self.signature.arguments.iter().filter(move |(name, _)| self.place_of(name) == place)
    }

    fn status(&self) -> StatusCode {
        let default = if self.signature.result.is_some() { 200 } else { 204 };
        StatusCode::from_u16(self.route.status.unwrap_or(default)).expect("a status")
    }

    /// The field of the response that has the result; `None` if the result is the whole response.
    fn field(&self) -> Option<&'static str> {
        let is_list = self.signature.result.as_ref().is_some_and(|it| it["type"] == "array");
        self.route.field.or(is_list.then_some("items"))
    }

    /// Converts an argument from the path or the query, where numbers and booleans arrive as text,
    /// to its JSON type.
    fn typed(&self, name: &str, text: String) -> Value {
        let types = self.signature.arguments.get(name).map_or(&Value::Null, |it| &it["type"]);
        // The types of an optional argument are a list that ends with "null".
        let first = types.get(0).unwrap_or(types);
        let is_literal = first == "integer" || first == "boolean";
        serde_json::from_str(&text).ok().filter(|_| is_literal).unwrap_or(Value::String(text))
    }

    async fn arguments(&self, request: Request) -> Result<Map<String, Value>, Problem> {
        type Pairs = Vec<(String, String)>;
        let (mut parts, body) = request.into_parts();
        let Parted::<Pairs>(mut in_path) = Parted::from_request_parts(&mut parts, &()).await?;
        let Filter::<Pairs>(in_query) = Filter::from_request_parts(&mut parts, &()).await?;
        let mut arguments = Map::new();
        if !["get", "delete"].contains(&self.route.method) {
            arguments = Body::from_request(Request::from_parts(parts, body), &()).await?.0;
        }
        if let Some(name) = arguments.keys().find(|name| self.place_of(name) != Place::Body) {
            return Err(malformed("the body", format!("unknown field `{name}`")));
        }
        if let [(_, volume), (name, snapshot)] = &in_path[..]
            && name == "snapshot"
        {
            in_path = vec![(name.clone(), format!("{volume}@{snapshot}"))];
        }
        for (name, text) in in_query {
            if self.place_of(&name) != Place::Query || arguments.contains_key(&name) {
                return Err(malformed("the query", format!("unknown or repeated field `{name}`")));
            }
            arguments.insert(name.clone(), self.typed(&name, text));
        }
        for (name, text) in in_path {
            arguments.insert(name.clone(), self.typed(&name, text));
        }
        Ok(arguments)
    }

    async fn answer(&self, api: &Api, request: Request) -> Result<Response, Problem> {
        let arguments = Value::Object(self.arguments(request).await?);
        let reply = (self.call.start)(api.client.clone(), arguments);
        let result = reply.map_err(|why| malformed("the request", why))?.await?;
        if self.status() == StatusCode::NO_CONTENT {
            return Ok(self.status().into_response());
        }
        let body = match self.field() {
            Some(field) => format!("{{\"{field}\":{result}}}"),
            None => result,
        };
        Ok((self.status(), [(header::CONTENT_TYPE, "application/json")], body).into_response())
    }

    fn description(&self) -> Value {
        let Signature { arguments, required, result, .. } = &self.signature;
        let content = |schema| json!({"application/json": {"schema": schema}});
        let in_path = self.placeholders().map(|name| {
            let schema = arguments.get(name).cloned().unwrap_or(json!({"type": "string"}));
            json!({"name": name, "in": "path", "required": true, "schema": schema})
        });
        let in_query = self.arguments_in(Place::Query).map(|(name, schema)| {
            let required = required.contains(name);
            json!({"name": name, "in": "query", "required": required, "schema": schema})
        });
        let mut success = json!({"description": "done"});
        if self.status() != StatusCode::NO_CONTENT {
            success["content"] = content(match self.field() {
                Some(name) => {
                    json!({"type": "object", "required": [name], "properties": {name: result}})
                }
                None => json!(result),
            });
        }
        let mut operation = json!({
            "operationId": self.call.name,
            "tags": [self.call.group],
            "description": self.call.doc(),
            "parameters": Vec::from_iter(in_path.chain(in_query)),
            "responses": {self.status().as_str(): success},
        });
        let fields: Map<_, _> =
            self.arguments_in(Place::Body).map(|(name, it)| (name.clone(), it.clone())).collect();
        if !fields.is_empty() {
            let required = Vec::from_iter(required.iter().filter(|it| fields.contains_key(*it)));
            let body = json!({
                "type": "object",
                "properties": fields,
                "required": required,
                "additionalProperties": false,
            });
            operation["requestBody"] = json!({"required": true, "content": content(body)});
        }
        operation
    }
}
