//! Generates the manual's tables of routes from the OpenAPI description.
#![allow(clippy::unwrap_used, reason = "a test panics where it fails")]

use serde_json::Value;

use crate::openapi::openapi;
use crate::route::Route;
use crate::routes::ALL;

const CLIENTS: &str = "docs/reference/http.md";
const OPERATORS: &str = "docs/reference/http-admin.md";

/// The first route of each table, and the table's page. A table ends where the next one begins.
const TABLES: &[(&str, &str)] = &[
    ("COMMAND", CLIENTS),
    ("FIND", CLIENTS),
    ("INDEXES", OPERATORS),
    ("EFFECTS", CLIENTS),
    ("HISTORY_SETTINGS", OPERATORS),
    ("QUOTAS", CLIENTS),
    ("KEYS", CLIENTS),
    ("KEYSPACES", OPERATORS),
    ("NODES", OPERATORS),
    ("HEALTH", OPERATORS),
    ("UPGRADE", OPERATORS),
    ("TAKE_CHECKPOINT", OPERATORS),
    ("OPENAPI", OPERATORS),
];

/// If the fields of an answer need more characters, the table names its schema instead.
const MAX_SHAPE_CHARS: usize = 80;

#[test]
fn generate_the_tables_of_routes() {
    let (openapi, page_of) = (openapi(), |route: &Route| TABLES.iter().find(|(first, _)| *first == route.name));
    assert_eq!(ALL.iter().filter_map(|route| page_of(route)).count(), TABLES.len(), "a table has lost its first route");
    for table in ALL.chunk_by(|_, next| page_of(next).is_none()) {
        let (name, page) = page_of(table[0]).unwrap();
        let rows = table.iter().map(|route| row(route, &openapi));
        testkit::generated_table(page, name, ["request", "role", "meaning", "answer"], rows);
    }
}

fn row(route: &Route, openapi: &Value) -> [String; 4] {
    let operation = &openapi["paths"][route.path][route.method.to_lowercase()];
    let parameters = operation["parameters"].as_array().unwrap().iter().filter(|one| one["in"] == "query");
    let parameters = Vec::from_iter(parameters.map(|one| format!("`{}`", one["name"].as_str().unwrap())));
    let mut meaning = route.description.trim().to_owned();
    if !parameters.is_empty() {
        meaning += &format!("<br>Parameters: {}", parameters.join(", "));
    }
    let json = |part: &Value| part["content"]["application/json"]["schema"].clone();
    if let Some(body) = shape(&json(&operation["requestBody"]), openapi, 1) {
        meaning += &format!("<br>Body: `{body}`");
    }

    let schema = json(&operation["responses"]["200"]);
    let mut shapes = [2, 1].into_iter().filter_map(|depth| shape(&schema, openapi, depth));
    let fields = shapes.find(|shape| shape.len() <= MAX_SHAPE_CHARS);
    let contents = [schema_name(&schema), fields.as_deref(), route.media].into_iter().flatten();
    let statuses = route.statuses.iter().filter(|_| route.statuses != [200]).map(u16::to_string);
    let answer = Vec::from_iter(statuses.chain(contents.map(|content| format!("`{content}`")))).join("<br>");
    let role = route.role.map_or("anyone".to_owned(), |role| role.to_string());
    [format!("`{} {}`", route.method, route.path), role, meaning, answer]
}

fn schema_name(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.rsplit('/').next()
}

/// Lists the fields of an object down to this depth, as in `{agents: [{key, answer}], next}`.
fn shape(schema: &Value, openapi: &Value, depth: u32) -> Option<String> {
    let schema = schema_name(schema).map_or(schema, |name| &openapi["components"]["schemas"][name]);
    if let Some(items) = schema.get("items") {
        return shape(items, openapi, depth).map(|item| format!("[{item}]"));
    }
    let fields = schema["properties"].as_object().filter(|_| depth > 0)?.iter().map(|(name, field)| {
        shape(field, openapi, depth - 1).map_or_else(|| name.clone(), |inner| format!("{name}: {inner}"))
    });
    Some(format!("{{{}}}", Vec::from_iter(fields).join(", ")))
}
