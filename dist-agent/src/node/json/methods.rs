//! Describes the methods of agents: in OpenAPI, and as bodies that a person can fill in.

use dist_agent_api::bodies::MethodRow;
use dist_agent_api::routes;
use dist_agent_core::generated::schemars::generate::SchemaSettings;
use dist_agent_core::methods::description::{Description, Method, SchemaOf};
use serde_json::{Value, json};

/// The schemas of one module.
struct Schemas<'a> {
    description: &'a Description,
    generator: dist_agent_core::generated::schemars::SchemaGenerator,
}

impl<'a> Schemas<'a> {
    /// Only types that contain themselves get definitions. Each module has its own, because their names may be equal.
    fn new(module: &str, description: &'a Description) -> Self {
        let settings = SchemaSettings::draft2020_12().with(|all| {
            all.inline_subschemas = true;
            all.definitions_path = format!("/components/schemas/agent.{module}/$defs").into();
        });
        Self { description, generator: settings.into_generator() }
    }

    fn of(&mut self, schema: SchemaOf) -> Value {
        schema(&mut self.generator).to_value()
    }

    /// Returns the commands or the queries, each with the schema of its body.
    fn requests(&mut self, is_query: bool) -> Vec<(&'a Method, Value)> {
        let all = self.of(if is_query { self.description.queries } else { self.description.commands });
        let of =
            |method: &Method| all["oneOf"].as_array()?.iter().find(|one| one["required"][0] == method.name).cloned();
        self.description.methods.iter().filter_map(|method| Some((method, of(method)?))).collect()
    }
}

/// Adds the module's own routes for commands and queries. They are copies of the general ones, with precise types.
pub(crate) fn add_to_openapi(openapi: &mut Value, module: &str, description: &Description) {
    let mut schemas = Schemas::new(module, description);
    for (general, field, is_query) in
        [(routes::COMMAND.route.path, "reply", false), (routes::QUERY.route.path, "answer", true)]
    {
        let (mut requests, mut results, mut refusals) = (Vec::new(), Vec::new(), Vec::new());
        for (method, request) in schemas.requests(is_query) {
            requests.push(titled(request, method));
            results.push(titled(schemas.of(method.result), method));
            refusals.extend(method.refusal.map(|schema| titled(schemas.of(schema), method)));
        }
        if requests.is_empty() {
            continue;
        }
        let (mut path, content) =
            (openapi["paths"][general].clone(), |schema| json!({"application/json": {"schema": schema}}));
        path["parameters"].as_array_mut().into_iter().for_each(|all| all.retain(|one| one["name"] != "module"));
        path["post"]["tags"] = json!([module]);
        path["post"]["requestBody"]["content"] = content(json!({"oneOf": requests}));
        let responses = &mut path["post"]["responses"];
        responses["200"]["content"] =
            content(json!({"type": "object", "required": [field], "properties": {field: {"anyOf": results}}}));
        if !refusals.is_empty() {
            let error = json!({"$ref": "#/components/schemas/Error", "properties": {"refusal": {"anyOf": refusals}}});
            responses["409"] = json!({"description": "refused, or another conflict", "content": content(error)});
        }
        openapi["paths"][general.replace("{module}", module)] = path;
    }
    let definitions = schemas.generator.take_definitions(true);
    if !definitions.is_empty() {
        openapi["components"]["schemas"][format!("agent.{module}")] = json!({"$defs": definitions});
    }
}

/// Lists the commands, and then the queries.
pub(crate) fn rows(module: &str, description: &Description) -> Vec<MethodRow> {
    let mut schemas = Schemas::new(module, description);
    let row = |(method, schema): (&Method, Value)| MethodRow {
        name: method.name.to_owned(),
        kind: if method.is_query { "query" } else { "command" }.to_owned(),
        description: schema["description"].as_str().unwrap_or_default().to_owned(),
        body: blank(&schema),
    };
    [false, true].into_iter().flat_map(|is_query| schemas.requests(is_query)).map(row).collect()
}

fn titled(schema: Value, method: &Method) -> Value {
    let mut schema = if schema.is_object() { schema } else { json!({}) };
    schema["title"] = method.name.into();
    schema
}

/// Returns a simple value that has this schema. An optional value is null.
fn blank(schema: &Value) -> Value {
    if let Some(given) =
        schema.get("default").or(schema.get("const")).or(schema["enum"].get(0).filter(|_| !schema["type"].is_array()))
    {
        return given.clone();
    }
    if let Some(first) = schema["oneOf"].get(0).or(schema["anyOf"].as_array().and_then(|all| all.last())) {
        return blank(first);
    }
    match schema["type"].as_str() {
        Some("object") => schema["properties"]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, field)| (name.clone(), blank(field)))
            .collect(),
        Some("array") => schema["prefixItems"].as_array().into_iter().flatten().map(blank).collect(),
        Some("string") => "".into(),
        Some("integer" | "number") => 0.into(),
        Some("boolean") => false.into(),
        _ => Value::Null,
    }
}
