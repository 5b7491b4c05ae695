//! The OpenAPI 3.1 document of the REST API, made from the handlers and the calls of the SDK.
//!
//! `docs/openapi.json` is the same document, checked in; the test below fails when they differ, and
//! writes it with `OGEE_UPDATE_OPENAPI=1`.

use super::problem::PROBLEM_JSON;
use super::{calls, router};
use serde_json::{Value, json};

/// Renders the OpenAPI document, with a trailing newline.
#[must_use]
pub fn openapi_json() -> String {
    let handlers = router::handlers().into_openapi();
    let mut document = serde_json::to_value(handlers).expect("the document is JSON");
    calls::describe(&mut document);
    document["info"] = json!({
        "title": "Ogee",
        "version": "1",
        "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        "description": "Volumes, snapshots, clones, backups and the cluster. \
            docs/guide/rest-api.md says what is promised.",
    });
    document["security"] = json!([{"token": []}]);
    document["components"]["securitySchemes"]["token"] =
        json!({"type": "http", "scheme": "bearer"});
    let types = document["components"]["schemas"].clone();
    for path in members(&mut document["paths"]) {
        members(path).for_each(|operation| complete(operation, &types));
    }
    format!("{document:#}\n")
}

fn members(object: &mut Value) -> impl Iterator<Item = &mut Value> {
    object.as_object_mut().into_iter().flat_map(|members| members.values_mut())
}

/// Adds what all operations share: each can answer with a problem, and a body without a required
/// field can be left out, which counts as `{}`.
fn complete(operation: &mut Value, types: &Value) {
    operation["responses"]["default"] = json!({
        "description": "a problem",
        "content": {PROBLEM_JSON: {"schema": {"$ref": "#/components/schemas/Problem"}}},
    });
    if let Some(body) = operation.get_mut("requestBody") {
        let schema = &body["content"]["application/json"]["schema"];
        let schema = ogee_sdk::calls::type_name(schema).map_or(schema, |name| &types[name]);
        let is_required = schema["required"].as_array().is_some_and(|names| !names.is_empty());
        body["required"] = is_required.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checked_in_document_is_this_one() {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/openapi.json");
        let made = openapi_json();
        let parsed: serde_json::Value = serde_json::from_str(&made).expect("JSON");
        assert!(
            parsed["openapi"].as_str().is_some_and(|v| v.starts_with("3.1")),
            "{}",
            parsed["openapi"]
        );
        let methods = parsed["paths"]
            .as_object()
            .expect("paths")
            .values()
            .filter_map(serde_json::Value::as_object)
            .flat_map(|m| m.values());
        let mut ids: Vec<&str> =
            methods.map(|m| m["operationId"].as_str().expect("an identity")).collect();
        let count = ids.len();
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), count, "each operation has its own identity: {ids:?}");
        if std::env::var_os("OGEE_UPDATE_OPENAPI").is_some() {
            std::fs::write(&path, &made).expect("written");
        }
        let known = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(
            known == made,
            "docs/openapi.json is not what the code says; OGEE_UPDATE_OPENAPI=1 cargo test -p ogee-rest-api --lib openapi writes it"
        );
    }
}
