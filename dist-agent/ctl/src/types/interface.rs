//! Reads the methods, indexes and types of a module from a node's OpenAPI description.

use std::collections::BTreeSet;

use dist_agent_api::routes;
use serde_json::Value;

use super::names::{Names, capitalized};
use super::shape::{Definitions, Shape, doc_of, items, members};

pub(super) const REFUSAL_DOC: &str = "Returns the value with which the method has refused. Any other error propagates.";
pub(super) const UNTIL_DOC: &str = "Waits until the query's answer meets the condition, or the timeout passes.";
pub(super) const WATCH_DOC: &str = "Yields the query's current answer, and then the new answer after each change.";
pub(super) const LISTEN_DOC: &str = "Begins to listen to the agent's messages.";
pub(super) const AGENT_DOC: &str = "The untyped handle, which also has `end`, `erase` and the agent's history.";
pub(super) const INDEXES_DOC: &str = "The module's indexes in one quota. A method only prepares a search.";
pub(super) const SEARCH_DOC: &str = "A search without a query. Each `ask_` method returns a copy with a query.";

pub(super) struct Module {
    pub(super) name: String,
    /// The start of the identifiers of the module's types.
    pub(super) prefix: String,
    pub(super) class: String,
    pub(super) types: Vec<NamedType>,
    pub(super) methods: Vec<Method>,
    pub(super) message: Option<Shape>,
    pub(super) indexes: Vec<Index>,
}

pub(super) struct Index {
    pub(super) name: String,
    pub(super) doc: String,
    /// The members of a tuple, or the whole value.
    pub(super) members: Vec<Shape>,
    /// For each member, the name of the further values that a search accepts.
    formats: Value,
}

impl Index {
    pub(super) fn format(&self, position: usize) -> &str {
        self.formats[position].as_str().unwrap_or_default()
    }

    pub(super) fn value(&self) -> Shape {
        match &self.members[..] {
            [only] => only.clone(),
            all => Shape::Tuple(all.to_vec()),
        }
    }
}

pub(super) struct NamedType {
    pub(super) name: String,
    pub(super) doc: String,
    pub(super) shape: Shape,
}

pub(super) struct Method {
    /// The name in JSON.
    pub(super) name: String,
    pub(super) doc: String,
    pub(super) is_query: bool,
    /// `None` if the request is only the method's name.
    pub(super) argument: Option<Shape>,
    pub(super) result: Shape,
    pub(super) refusal: Option<Shape>,
}

/// Returns the modules that have routes of their own.
pub(super) fn described(openapi: &Value) -> BTreeSet<&str> {
    let paths = members(&openapi["paths"]).map(|(path, _)| path);
    let modules = paths.filter_map(|path| Some(path.strip_prefix("/v1/agents/{quota}/")?.split_once("/{key}/")?.0));
    modules.filter(|module| *module != "{module}").collect()
}

impl Module {
    /// `names` has the identifiers at the top level of the file.
    pub(super) fn read(openapi: &Value, name: &str, names: &mut Names) -> Self {
        let mut prefix = capitalized(name);
        if !prefix.starts_with(char::is_alphabetic) {
            prefix.insert_str(0, "Module");
        }
        let class = names.add(&format!("{prefix}Agent"));
        let mut identifier = |name| names.add(&format!("{prefix}{}", capitalized(name)));
        let schemas = named_types(openapi, name).map(|(key, name, schema)| (key, (identifier(name), schema)));
        let definitions = Definitions(schemas.collect());
        let types = Vec::from_iter(definitions.0.values().map(|(name, schema)| NamedType {
            name: name.clone(),
            doc: doc_of(schema),
            shape: definitions.shape(schema),
        }));
        let route = |general: &str| &openapi["paths"][general.replace("{module}", name)];
        let mut methods = read_methods(&route(routes::COMMAND.route.path)["post"], false, &definitions);
        methods.extend(read_methods(&route(routes::QUERY.route.path)["post"], true, &definitions));
        let events = &route(routes::LISTEN.route.path)["get"]["responses"]["200"]["content"]["text/event-stream"];
        let message = events.get("schema").map(|schema| definitions.shape(schema));
        let indexes = read_indexes(openapi, name, &definitions);
        Self { name: name.to_owned(), prefix, class, types, methods, message, indexes }
    }

    /// Returns each method with its identifier. Call this first, so that no generated helper takes a method's name.
    pub(super) fn named_methods(&self, names: &mut Names) -> Vec<(String, &Method)> {
        self.methods.iter().map(|method| (names.add(&method.name), method)).collect()
    }

    pub(super) fn doc(&self) -> String {
        format!("A handle to one agent of the module `{}`. Creating it sends no request.", self.name)
    }
}

/// Returns the types of a module. Each has the last part of its references, its name, and its schema.
fn named_types<'a>(openapi: &'a Value, module: &str) -> impl Iterator<Item = (&'a str, &'a str, &'a Value)> {
    let (all, own) = (&openapi["components"]["schemas"], format!("agent.{module}"));
    members(all).filter_map(move |(key, schema)| {
        let (owner, name) = key.rsplit_once('.')?;
        (owner == own && schema["$defs"].is_null()).then_some((key.as_str(), name, schema))
    })
}

fn read_methods(post: &Value, is_query: bool, definitions: &Definitions<'_>) -> Vec<Method> {
    let method = |request: &Value| {
        let name = request["title"].as_str()?;
        let returned = |status: &str, field: &str| {
            let all = &schema_of(&post["responses"][status])["properties"][field]["anyOf"];
            items(all).find(|one| one["title"] == name).map(|schema| definitions.shape(schema))
        };
        // The fields of a struct become the method's arguments.
        let argument = request["properties"].get(name).map(|schema| {
            let target = definitions.target(schema).map(|(_, target)| definitions.shape(target));
            target.filter(|shape| matches!(shape, Shape::Object(_))).unwrap_or_else(|| definitions.shape(schema))
        });
        let result = returned("200", if is_query { "answer" } else { "reply" })?;
        let refusal = returned("409", "refusal");
        Some(Method { name: name.to_owned(), doc: doc_of(request), is_query, argument, result, refusal })
    };
    items(&schema_of(&post["requestBody"])["oneOf"]).filter_map(method).collect()
}

fn read_indexes(openapi: &Value, module: &str, definitions: &Definitions<'_>) -> Vec<Index> {
    let start = format!("/v1/find/{{quota}}/{module}/");
    let own = members(&openapi["paths"]).filter(|(path, _)| path.starts_with(&start));
    let read = |index: &Value| {
        let members = items(&index["members"]).map(|schema| definitions.shape(schema)).collect();
        Some(Index {
            name: index["name"].as_str()?.to_owned(),
            doc: doc_of(index),
            members,
            formats: index["formats"].clone(),
        })
    };
    own.filter_map(|(_, route)| read(&route["post"]["x-index"])).collect()
}

fn schema_of(body: &Value) -> &Value {
    &body["content"]["application/json"]["schema"]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_has_none_of_the_types_of_a_module_with_a_longer_name() {
        let schemas = serde_json::json!({
            "agent.new": {"$defs": {"B": {}, "agent.new.B": {}}},
            "agent.new.B": {},
            "agent.new.v2": {"$defs": {"C": {}, "agent.new.v2.C": {}}},
            "agent.new.v2.C": {},
        });
        let openapi = serde_json::json!({"components": {"schemas": schemas}});
        let found = |module| Vec::from_iter(named_types(&openapi, module).map(|(key, name, _)| (key, name)));
        assert_eq!(["new", "new.v2"].map(found), [[("agent.new.B", "B")], [("agent.new.v2.C", "C")]]);
    }
}
