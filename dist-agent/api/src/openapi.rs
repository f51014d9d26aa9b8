//! Generates the OpenAPI description from the table of routes. The library schemars makes the schemas of the bodies.

use schemars::generate::SchemaSettings;
use schemars::transform::{ReplaceBoolSchemas, Transform as _};
use schemars::{Schema, SchemaGenerator};
use serde_json::{Value, json};

use crate::bodies::{ErrorBody, RATE_PATTERN};
use crate::code::Code;
use crate::headers::{HIGHEST_MAX_AGE, Header, LEADER};
use crate::route::{BYTES, Route};
use crate::routes;

const ABOUT: &str = "You can send any request to any node of the cluster. Status 503 means that the request had no \
    effect. Status 504 means that the request may or may not have taken effect. A quota is a tenant, and a module is \
    an agent type. If a node has a list of clients (`--tokens`), each operation with `x-role` needs a token or a \
    certificate. A client that accepts only `text/event-stream` gets a temporary error (429, 503, 504) as a stream \
    that ends immediately, so that a browser reconnects.";

/// Returns the description of all routes in OpenAPI 3.1.
pub fn openapi() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|all| all.definitions_path = "/components/schemas".into());
    let mut requests = settings.clone().with(|all| all.inline_subschemas = true).into_generator();
    let mut answers = settings.for_serialize().into_generator();
    let mut paths = json!({});
    for route in routes::ALL {
        let names = route.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let timeout = route.path.starts_with("/v1/").then(|| header(Header::Timeout));
        paths[route.path]["parameters"] = names.map(|name| path_parameter(route, name)).chain(timeout).collect();
        paths[route.path][route.method.to_lowercase()] = operation(route, &mut requests, &mut answers);
    }
    let (mut errors, content) =
        (json!({}), json!({"application/json": {"schema": answers.subschema_for::<ErrorBody>()}}));
    let mut all_codes = Code::ALL.to_vec();
    all_codes.sort_by_key(|code| code.status());
    for codes in all_codes.chunk_by(|one, next| one.status() == next.status()) {
        let names: Vec<_> = codes.iter().map(|code| code.name()).collect();
        errors[format!("e{}", codes[0].status())] = json!({"description": names.join(", "), "content": content});
    }
    let schemas = answers.take_definitions(true).into_iter().map(|(name, schema)| (name, portable_schema(schema)));
    json!({
        "openapi": "3.1.0",
        "info": {"title": "dist-agent", "version": "1", "description": ABOUT},
        "security": [{}, {"token": []}, {"password": []}, {"certificate": []}],
        "paths": paths,
        "components": {"schemas": Value::from_iter(schemas), "responses": errors, "securitySchemes": {
            "token": {"type": "http", "scheme": "bearer"},
            "password": {"type": "http", "scheme": "basic", "description": "A token, with any user name."},
            "certificate": {"type": "mutualTLS"},
        }},
    })
}

/// Returns the name of the definition to which a schema's `$ref` refers. A reference is a JSON pointer inside a URL, so
/// it has the escapes of both.
pub fn definition_name(schema: &Value) -> Option<String> {
    let escaped = schema["$ref"].as_str()?.rsplit('/').next()?;
    Some(percent_encoding::percent_decode_str(escaped).decode_utf8().ok()?.replace("~1", "/").replace("~0", "~"))
}

/// Replaces each subschema `true` with `{}`. Both allow any value, but common generators of clients fail on `true`.
pub fn portable_schema(schema: impl Into<Value>) -> Value {
    let (mut value, mut replace) = (schema.into(), ReplaceBoolSchemas::default());
    replace.skip_additional_properties = true;
    if let Ok(schema) = <&mut Schema>::try_from(&mut value) {
        replace.transform(schema);
    }
    value
}

fn operation(route: &Route, requests: &mut SchemaGenerator, answers: &mut SchemaGenerator) -> Value {
    let [query, body, answer] = route.schemas;
    let (query, description) = (json!(query(requests)), route.description.trim());
    let parameters = query["properties"].as_object().into_iter().flatten().map(|one| query_parameter(&query, one));
    let token = (route.is_for_users && route.may_stream()).then(
        || json!({"name": "access_token", "in": "query", "description": "A user's JWT.", "schema": {"type": "string"}}),
    );
    let parameters: Value = parameters.chain(token).chain(route.headers.iter().copied().map(header)).collect();
    let summary = description.split(". ").next();
    let mut operation = json!({"summary": summary, "description": description, "parameters": parameters});
    operation["operationId"] = route.name.to_lowercase().into();
    let bytes = route.takes_bytes.then(|| json!({BYTES: other_content(BYTES)}));
    let body = body(requests).map(portable_schema);
    if let Some(content) = body.map(|schema| json!({"application/json": {"schema": schema}})).or(bytes) {
        let schema = &content["application/json"]["schema"];
        let is_optional = schema["type"] == "object" && schema["required"].is_null();
        operation["requestBody"] = json!({"required": !is_optional, "content": content});
    }
    if let Some(role) = route.role {
        operation["x-role"] = role.to_string().into();
    }
    let errors: [(bool, &[u16]); 6] = [
        (true, route.errors),
        (route.path.starts_with("/v1/"), &[400, 503]),
        (route.role.is_some(), &[401, 403, 429]),
        (route.path.contains('{'), &[404]),
        (route.writes(), &[409, 504]),
        (operation.get("requestBody").is_some(), &[413]),
    ];
    let responses = &mut operation["responses"];
    for status in errors.into_iter().filter(|(applies, _)| *applies).flat_map(|(_, statuses)| statuses) {
        responses[status.to_string()] = json!({"$ref": format!("#/components/responses/e{status}")});
    }
    for status in route.statuses {
        responses[status.to_string()] = json!({"description": "success"});
        for name in route.answer_headers {
            responses[status.to_string()]["headers"][name] = answer_header(name);
        }
    }
    if let Some(schema) = answer(answers) {
        responses["200"]["content"]["application/json"] = json!({"schema": portable_schema(schema)});
    }
    if let Some(media) = route.media {
        responses["200"]["content"][media] = other_content(media);
    }
    operation
}

fn answer_header(name: &str) -> Value {
    let mut header = json!({"schema": {"type": "string"}});
    if name == LEADER {
        header["description"] = "The node that leads the request's shard, if the request was forwarded to it.".into();
    }
    header
}

fn other_content(media: &str) -> Value {
    json!({"schema": if media == BYTES { json!({"type": "string", "format": "binary"}) } else { json!({}) }})
}

fn query_parameter(query: &Value, (name, schema): (&String, &Value)) -> Value {
    let mut schema = portable_schema(schema.clone());
    // The type of an `Option` is `[TYPE, "null"]`, but a URL cannot contain null.
    if let Some(single) = schema["type"].get(0).cloned() {
        schema["type"] = single;
    }
    let is_required = query["required"].as_array().is_some_and(|names| names.contains(&json!(name)));
    json!({"name": name, "in": "query", "required": is_required, "schema": schema})
}

fn path_parameter(route: &Route, name: &str) -> Value {
    let schema = match name {
        "key" => json!({"type": "string", "minLength": 1, "maxLength": 1024}),
        "module" if route.path == routes::KEEP_HISTORY.route.path => json!({"type": "string"}),
        "id" | "file" | "index" => json!({"type": "string"}),
        _ => json!({"type": "string", "pattern": "^[A-Za-z0-9_.-]{1,128}$"}),
    };
    json!({"name": name, "in": "path", "required": true, "schema": schema})
}

fn header(header: Header) -> Value {
    let millis = |min: u64, max: u128| json!({"type": "integer", "format": "int64", "minimum": min, "maximum": max});
    let schema = match header {
        Header::Timeout => millis(1, 3_600_000),
        Header::Keep => millis(60_000, 7_776_000_000),
        Header::MaxAge => millis(0, HIGHEST_MAX_AGE.as_millis()),
        Header::ExpiresIn => millis(1_000, 315_360_000_000),
        Header::IdempotencyKey => json!({"type": "string", "pattern": "^[ -~]{1,257}$"}),
        Header::RateLimit => json!({"type": "string", "pattern": RATE_PATTERN}),
        Header::Refusals => json!({"type": "string", "enum": ["keep", "forget"]}),
        Header::ExactIntegers => json!({"type": "boolean"}),
        Header::IfMatch | Header::IfNoneMatch | Header::LastEventId => json!({"type": "string"}),
    };
    json!({"name": header.name(), "in": "header", "description": header.description().trim(), "schema": schema})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_routes_that_name_the_leader_describe_that_header() {
        let described = openapi();
        let names_leader = |route: &Route| {
            let responses = &described["paths"][route.path][route.method.to_lowercase()]["responses"];
            responses[route.statuses[0].to_string()]["headers"][LEADER]["description"].is_string()
        };
        let names = Vec::from_iter(routes::ALL.iter().filter(|route| names_leader(route)).map(|route| route.name));
        assert_eq!(names, ["COMMAND", "COMMANDS", "QUERY", "KEY", "PUT_KEY", "DELETE_KEY"]);
    }

    #[test]
    fn the_description_of_the_interface_names_these_routes_and_no_others() {
        let described = openapi();
        let text = described.to_string();
        assert_eq!(text.matches(r#""summary":"#).count(), routes::ALL.len(), "a route is in the table twice");
        for reference in text.split(r##""$ref":"#"##).skip(1).filter_map(|rest| rest.split('"').next()) {
            assert!(described.pointer(reference).is_some(), "{reference}");
        }
        let put = &described["paths"]["/v1/quotas/{quota}"]["put"];
        let limits = &put["requestBody"]["content"]["application/json"]["schema"];
        assert_eq!((&put["x-role"], &limits["required"]), (&json!("admin"), &json!(["limit"])));
        assert_eq!(limits["properties"]["limit"]["type"], json!(["integer", "null"]));
        // API gateways enforce this pattern, so it must allow fractions of a millisecond, and times of many digits.
        assert_eq!(header(Header::RateLimit)["schema"]["pattern"], r"^ *[0-9]+(\.[0-9]+)? *, *[0-9]+ *$");
    }
}
