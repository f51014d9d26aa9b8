//! Describes the methods of agents: in OpenAPI, and as bodies that a person can fill in.

use dist_agent_api::bodies::MethodRow;
use dist_agent_api::{portable_schema, routes};
use dist_agent_core::agent::methods::description::{Description, Method};
use dist_agent_core::generated::schemars::generate::SchemaSettings;
use dist_agent_core::generated::schemars::transform::{RecursiveTransform, Transform as _};
use dist_agent_core::generated::schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Value, json};

/// Describes a built-in module that implements the trait. `C` and `Q` are the enums of its commands and queries.
pub const fn described<C: JsonSchema + 'static, Q: JsonSchema + 'static>(methods: &'static [Method]) -> Description {
    Description {
        commands: &C::json_schema,
        queries: &Q::json_schema,
        message: None,
        methods,
        collections: &[],
        indexes: &[],
        view: None,
        row_views: Vec::new,
    }
}

/// Describes a command whose reply is an `R`.
pub const fn command<R: JsonSchema + 'static>(name: &'static str) -> Method {
    Method { name, is_query: false, is_constructor: false, result: &SchemaGenerator::subschema_for::<R>, refusal: None }
}

/// Describes a query whose answer is an `A`.
pub const fn query<A: JsonSchema + 'static>(name: &'static str) -> Method {
    Method { is_query: true, ..command::<A>(name) }
}

/// Returns the commands or the queries, each with the schema of its body.
fn bodies(description: &Description, is_query: bool, generator: &mut SchemaGenerator) -> Vec<(&'static Method, Value)> {
    let all = if is_query { description.queries } else { description.commands }(generator).to_value();
    let of =
        |name: &str| all["oneOf"].as_array()?.iter().find(|one| one["required"][0] == name || one["const"] == name);
    description.methods.iter().filter_map(|method| Some((method, of(method.name)?.clone()))).collect()
}

/// Adds the module's own routes for commands, queries, listeners and indexes. They are copies of the general ones, with
/// precise types. Each request, result and refusal has its method's name as its title, by which `ctl types` pairs them.
pub fn add_to_openapi(openapi: &mut Value, module: &str, description: &Description) {
    let settings = SchemaSettings::draft2020_12();
    let (mut inputs, mut outputs) = (settings.clone().into_generator(), settings.for_serialize().into_generator());
    for (general, field, is_query) in
        [(routes::COMMAND.route.path, "reply", false), (routes::QUERY.route.path, "answer", true)]
    {
        let (mut requests, mut results, mut refusals) = (Vec::new(), Vec::new(), Vec::new());
        for (method, request) in bodies(description, is_query, &mut inputs) {
            requests.push(titled(request, method));
            results.push(titled((method.result)(&mut outputs).to_value(), method));
            refusals.extend(method.refusal.map(|schema| titled(schema(&mut outputs).to_value(), method)));
        }
        if requests.is_empty() {
            continue;
        }
        let content = |schema| json!({"application/json": {"schema": in_module(schema, module)}});
        let post = copy_route(openapi, general, "post", module, None);
        post["requestBody"]["content"] = content(json!({"oneOf": requests}));
        let responses = &mut post["responses"];
        responses["200"]["content"] =
            content(json!({"type": "object", "required": [field], "properties": {field: {"anyOf": results}}}));
        if !refusals.is_empty() {
            let general = json!({"$ref": "#/components/schemas/Error"});
            let error = json!({"allOf": [general], "properties": {"refusal": {"anyOf": refusals}}});
            responses["409"] = json!({"description": "refused, or another conflict", "content": content(error)});
        }
    }
    if let Some(message) = description.message {
        let get = copy_route(openapi, routes::LISTEN.route.path, "get", module, None);
        get["responses"]["200"]["content"]["text/event-stream"]["schema"] =
            in_module(message(&mut outputs).to_value(), module);
    }
    for index in description.indexes {
        let members = index.members.iter().map(|member| in_module((member.schema)(&mut inputs).to_value(), module));
        let members = Vec::from_iter(members);
        let post = copy_route(openapi, routes::FIND.route.path, "post", module, Some(index.name));
        post["x-index"] = json!({"name": index.name, "description": index.description(), "members": members});
        post["x-index"]["formats"] = json!(super::search_values::Format::of_members(index));
    }
    // A type that is both read and written has one definition, so that a reply can be sent back as an argument.
    let mut definitions = outputs.take_definitions(true);
    definitions.extend(inputs.take_definitions(true));
    let components = &mut openapi["components"]["schemas"];
    for (name, schema) in definitions {
        components[format!("agent.{module}.{name}")] = in_module(schema, module);
    }
}

/// Points the references in a schema to the components `agent.MODULE.TYPE`. Types of different modules may have equal
/// names, and common generators of clients cannot follow a reference into a nested `$defs`.
fn in_module(mut value: Value, module: &str) -> Value {
    let mut redirect = RecursiveTransform(|schema: &mut Schema| {
        if let Some(Value::String(target)) = schema.get_mut("$ref") {
            *target = target.replace("#/$defs/", &format!("#/components/schemas/agent.{module}."));
        }
    });
    if let Ok(schema) = <&mut Schema>::try_from(&mut value) {
        redirect.transform(schema);
    }
    portable_schema(value)
}

/// Copies a general route for one module, or for one of its indexes, and returns the copy's operation.
fn copy_route<'a>(
    openapi: &'a mut Value,
    general: &str,
    verb: &str,
    module: &str,
    index: Option<&str>,
) -> &'a mut Value {
    let mut path = openapi["paths"][general].clone();
    let own = general.replace("{module}", module).replace("{index}", index.unwrap_or_default());
    let is_open = |parameter: &Value| parameter["name"] != "module" && parameter["name"] != "index";
    path["parameters"].as_array_mut().into_iter().for_each(|all| all.retain(is_open));
    let id = &mut path[verb]["operationId"];
    let suffix = index.map(|index| format!("_{index}")).unwrap_or_default();
    *id = format!("{module}_{}{suffix}", id.as_str().unwrap_or_default()).into();
    path[verb]["tags"] = json!([module]);
    openapi["paths"][&own] = path;
    &mut openapi["paths"][own][verb]
}

/// Lists the commands, and then the queries.
pub fn rows(description: &Description) -> Vec<MethodRow> {
    let settings = SchemaSettings::draft2020_12().with(|all| all.inline_subschemas = true);
    let mut generator = settings.into_generator();
    let row = |(method, schema): (&Method, Value)| MethodRow {
        name: method.name.to_owned(),
        kind: if method.is_query { "query" } else { "command" }.to_owned(),
        description: schema["description"].as_str().unwrap_or_default().to_owned(),
        creates: method.is_constructor.then_some(true),
        body: blank(&schema),
    };
    [false, true].into_iter().flat_map(|is_query| bodies(description, is_query, &mut generator)).map(row).collect()
}

fn titled(schema: Value, method: &Method) -> Value {
    let mut schema = if schema.is_object() { schema } else { json!({}) };
    schema["title"] = method.name.into();
    schema
}

/// Returns a simple value that has this schema. An optional value is null.
fn blank(schema: &Value) -> Value {
    if let Some(given) = schema["examples"]
        .get(0)
        .or(schema.get("default"))
        .or(schema.get("const"))
        .or(schema["enum"].get(0).filter(|_| !schema["type"].is_array()))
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
