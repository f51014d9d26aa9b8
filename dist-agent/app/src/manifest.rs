//! The *manifest* is a runner's first line, which describes the app's modules and tasks. Every start of a program must
//! send the same bytes, apart from a last member `program`. A program that cannot serve may send
//! `{"protocol":1,"error":TEXT}` instead.

use std::collections::BTreeSet;

use dist_agent_core::agent::indexes::MAX_INDEXES;
use dist_agent_core::id::check_name;
use dist_agent_core::selecting::Shape;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::protocol::VERSION;

/// The description of an app.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Manifest {
    /// The SDK's language and version.
    pub sdk: String,
    /// The agent types.
    pub modules: Vec<ModuleManifest>,
    /// The tasks.
    pub tasks: Vec<TaskManifest>,
    /// The names of the classes that the author has removed on purpose.
    pub retired: Vec<String>,
    /// Whether a runner skips the indexes before `from` in a call for indexes. Earlier SDKs compute them, too.
    pub skips_indexes: bool,
    /// Whether a runner accepts several queries in one message.
    pub answers_pages: bool,
    /// A hash of the app's code, by which nodes see the end of a rollout.
    pub program: String,
}

/// An agent type.
#[derive(Debug, Clone, Deserialize)]
pub struct ModuleManifest {
    /// The name in the agents' addresses.
    pub name: String,
    /// The author's description.
    #[serde(default)]
    pub docs: String,
    /// The newest version.
    #[serde(default = "first")]
    pub version: u32,
    /// The types of all versions, which the module `versions` parses.
    #[serde(default)]
    pub versions: Value,
    /// The JSON schema of the state.
    #[serde(default)]
    pub state: Value,
    /// The types in the state, for searches. The first one is the state.
    #[serde(default)]
    pub fields: Vec<Shape>,
    /// The schema of the messages for listeners.
    pub message: Option<Value>,
    /// Whether HTTP clients may listen. By default, they may if the module has messages.
    pub listeners: Option<bool>,
    /// The schemas to which the module's other schemas refer as `#/$defs/NAME`.
    #[serde(default)]
    pub definitions: Map<String, Value>,
    /// Whether the HTTP interface shows states and rows.
    #[serde(default)]
    pub show_state: bool,
    /// Whether the dead letter of a refused call stays until an operator handles it.
    #[serde(default = "yes")]
    pub keeps_refused_effects: bool,
    /// The maximum size of one agent's collections and timers, unless it is the default.
    pub max_collection_bytes: Option<u64>,
    /// The methods, in the order of the source.
    #[serde(default)]
    pub methods: Vec<MethodManifest>,
    /// The collections.
    #[serde(default)]
    pub collections: Vec<CollectionManifest>,
    /// The indexes, in the order in which a runner computes them.
    #[serde(default)]
    pub indexes: Vec<IndexManifest>,
}

/// A method.
#[derive(Debug, Clone, Deserialize)]
pub struct MethodManifest {
    /// The name in JSON.
    pub name: String,
    /// The author's description.
    #[serde(default)]
    pub docs: String,
    /// The kind of method.
    pub kind: MethodKind,
    /// Whether HTTP clients are forbidden to call the method.
    #[serde(default)]
    pub internal: bool,
    /// The schema of the object with the arguments.
    #[serde(default)]
    pub arguments: Value,
    /// The schema of a successful result.
    #[serde(default)]
    pub result: Value,
    /// The schema of a refusal, if it is known.
    pub refusal: Option<Value>,
    /// The types in the arguments, if these have a secret. The first one is the object with all arguments.
    #[serde(default)]
    pub fields: Vec<Shape>,
}

/// The kinds of methods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MethodKind {
    /// The method may change the agent.
    Command,
    /// The method only reads.
    Query,
    /// The method creates the agent, and fails if the agent exists.
    Constructor,
}

/// A collection.
#[derive(Debug, Clone, Deserialize)]
pub struct CollectionManifest {
    /// The name of the field.
    pub name: String,
    /// The name under which the rows are stored. [`Manifest::parse`] sets a missing one to `name`.
    #[serde(default)]
    pub stored_name: String,
    /// The kind of collection.
    pub kind: CollectionKind,
    /// The schema of a map's keys.
    #[serde(default)]
    pub key: Value,
    /// The schema of the values.
    #[serde(default)]
    pub value: Value,
    /// The types in a value, for exports. The first one is the value.
    #[serde(default)]
    pub fields: Vec<Shape>,
}

/// The kinds of collections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CollectionKind {
    /// Numbered items.
    List,
    /// Values in the order of their keys.
    Map,
}

/// An index.
#[derive(Debug, Clone, Deserialize)]
pub struct IndexManifest {
    /// The name of the method.
    pub name: String,
    /// The author's description.
    #[serde(default)]
    pub docs: String,
    /// The author raises this number to rebuild the index.
    #[serde(default = "first")]
    pub revision: u32,
    /// The author raises this number to replace the entries while they are searched.
    #[serde(default = "first")]
    pub refresh: u32,
    /// A hash of the method's body. A change starts a refresh.
    #[serde(default)]
    pub code: String,
    /// Whether an agent can have several values.
    #[serde(default)]
    pub each: bool,
    /// The members of a tuple. Any other value is its own only member.
    pub members: Vec<MemberManifest>,
}

/// One member of the values of an index.
#[derive(Debug, Clone, Deserialize)]
pub struct MemberManifest {
    /// The name of the type. It ends with `?` if the member may be null.
    #[serde(rename = "type")]
    pub type_name: String,
    /// The schema of the type.
    #[serde(default)]
    pub schema: Value,
}

impl IndexManifest {
    /// Whether a member is a decimal.
    pub fn has_decimals(&self) -> bool {
        self.members.iter().any(MemberManifest::is_decimal)
    }
}

impl MemberManifest {
    /// The type of a decimal is named `float`, because another name would rebuild its index, and stop its searches.
    pub fn is_decimal(&self) -> bool {
        self.schema["anyOf"].get(0).unwrap_or(&self.schema)["x-decimal"] == true
    }
}

/// A task.
#[derive(Debug, Clone, Deserialize)]
pub struct TaskManifest {
    /// The name of the function.
    pub name: String,
    /// The types in the arguments, if these have a secret. The first one is the object with all arguments.
    #[serde(default)]
    pub fields: Vec<Shape>,
}

/// The members that every version of the protocol has.
#[derive(Deserialize)]
struct Greeting {
    protocol: u32,
    sdk: Option<String>,
    error: Option<String>,
}

impl Manifest {
    /// Parses and checks a runner's first line.
    pub fn parse(line: &[u8]) -> Result<Self, String> {
        let node = env!("CARGO_PKG_VERSION");
        let remedy = format!("install the SDK of dist-agent {node}, or the node of the SDK's release");
        let unreadable = |error: serde_json::Error| format!("its manifest is invalid ({error}): {remedy}");
        let Greeting { protocol, sdk, error } = serde_json::from_slice::<Greeting>(line).map_err(unreadable)?;
        if protocol != VERSION {
            let sdk = sdk.as_deref().unwrap_or("unnamed");
            return Err(format!(
                "its SDK ({sdk}) uses protocol {protocol}, but this node uses protocol {VERSION}: {remedy}"
            ));
        }
        if let Some(error) = error {
            return Err(error);
        }
        let mut manifest: Self = serde_json::from_slice(line).map_err(unreadable)?;
        check_names("module", manifest.modules.iter().map(|module| &module.name).collect())?;
        check_names("task", manifest.tasks.iter().map(|task| &task.name).collect())?;
        if let Some(name) = manifest.retired.iter().find(|name| manifest.module(name).is_some()) {
            return Err(format!("the class {name:?} is both served and retired: delete it from one of the two"));
        }
        for module in &mut manifest.modules {
            for collection in module.collections.iter_mut().filter(|collection| collection.stored_name.is_empty()) {
                collection.stored_name.clone_from(&collection.name);
            }
            module.check().map_err(|error| format!("in the module {:?}, {error}", module.name))?;
        }
        Ok(manifest)
    }

    /// Returns the module with this name.
    pub fn module(&self, name: &str) -> Option<&ModuleManifest> {
        self.modules.iter().find(|module| module.name == name)
    }
}

impl ModuleManifest {
    /// Returns the method with this name.
    pub fn method(&self, name: &str) -> Option<&MethodManifest> {
        self.methods.iter().find(|method| method.name == name)
    }

    /// Whether only a constructor can create an agent.
    pub fn has_constructor(&self) -> bool {
        self.methods.iter().any(|method| method.kind == MethodKind::Constructor)
    }

    fn check(&self) -> Result<(), String> {
        let count = self.indexes.len();
        if count > MAX_INDEXES {
            return Err(format!("there are {count} indexes, and at most {MAX_INDEXES} are allowed: remove some"));
        }
        check_identifiers("method", self.methods.iter().map(|method| &method.name).collect())?;
        check_identifiers("index", self.indexes.iter().map(|index| &index.name).collect())?;
        check_identifiers("collection", self.collections.iter().map(|collection| &collection.stored_name).collect())
    }
}

/// Returns a manifest's line up to `program`. A runner may start after the files of the next release have arrived, and
/// must still be accepted.
pub(crate) fn declarations(line: &[u8]) -> &[u8] {
    const MEMBER: &[u8] = br#","program":""#;
    let last_comma = line.iter().rposition(|byte| *byte == b',');
    last_comma.filter(|at| line[*at..].starts_with(MEMBER)).map_or(line, |at| &line[..at])
}

/// Checks names that appear in addresses and flags.
fn check_names(what: &'static str, names: Vec<&String>) -> Result<(), String> {
    names.iter().try_for_each(|name| check_name(what, name)).map_err(|error| error.to_string())?;
    check_identifiers(what, names)
}

/// Checks that names differ from each other, and from those of the node's own collections and commands.
fn check_identifiers(what: &str, names: Vec<&String>) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    for name in names {
        if name.is_empty() || name.starts_with(['#', '$']) {
            return Err(format!("the {what} name {name:?} is reserved: begin it with a letter"));
        }
        if !seen.insert(name) {
            return Err(format!("the {what} name {name:?} is used twice: rename one"));
        }
    }
    Ok(())
}

fn first() -> u32 {
    1
}

fn yes() -> bool {
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(modules: &str) -> Result<Manifest, String> {
        Manifest::parse(format!(r#"{{"protocol":1,"modules":[{modules}]}}"#).as_bytes())
    }

    #[test]
    fn omitted_members_have_the_defaults_of_rust_agents() {
        let manifest = parse(r#"{"name":"chat","collections":[{"name":"lines","kind":"list"}]}"#).unwrap();
        let chat = manifest.module("chat").unwrap();
        assert_eq!((chat.version, chat.keeps_refused_effects, chat.show_state), (1, true, false));
        assert_eq!(chat.collections[0].stored_name, "lines");
    }

    #[test]
    fn only_the_hash_of_the_program_may_differ_between_runners() {
        assert_eq!(declarations(br#"{"protocol":1,"program":"1f"}"#), br#"{"protocol":1"#);
        let nested = br#"{"state":{"a":1,"program":"x"},"protocol":1}"#;
        assert_eq!(declarations(nested), nested);
    }

    #[test]
    fn another_protocol_is_named_even_if_the_rest_is_unreadable() {
        let error = Manifest::parse(br#"{"modules":7,"protocol":2,"sdk":"python 9.0"}"#).unwrap_err();
        assert!(error.contains("(python 9.0) uses protocol 2, but this node uses protocol 1"), "{error}");
    }

    #[test]
    fn names_that_would_mix_up_data_are_refused() {
        for (modules, expected) in [
            (r#"{"name":"a"},{"name":"a"}"#, "used twice"),
            (r#"{"name":"a/b"}"#, "a/b"),
            (r##"{"name":"a","collections":[{"name":"b","stored_name":"#timers","kind":"map"}]}"##, "reserved"),
        ] {
            let error = parse(modules).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
