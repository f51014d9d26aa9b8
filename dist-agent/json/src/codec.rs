//! Converts agents' types from and to JSON. The conversions are type-erased, because the HTTP server is not generic
//! over the *modules* (the agent types).

mod app;

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;

use dist_agent_api::bodies::{ExactJson, RawJson};
use dist_agent_core::agent::Agent;
use dist_agent_core::agent::listeners::{self, Tells};
use dist_agent_core::agent::methods::description::Description;
use dist_agent_core::agent::module::needs_rows_to_convert;
use dist_agent_core::agent::versions::conversions::{read, read_command};
use dist_agent_core::agents::encode_parsed;
use dist_agent_core::generated::WAS_REMOVED;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::node_support::stored_reply::stored_reply;
use dist_agent_core::stored::listeners::feed::Told;
use dist_agent_core::stored::state::StoredState;
use rafted_value::{Wire, decode, encode_to_vec};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{command_names, losses, spellings};

pub use super::losses::Integers;

/// An agent whose commands, replies, queries and answers can be converted to JSON. A node's HTTP interface requires
/// this trait. It is implemented for every [`Agent`] whose types implement serde's traits.
/// `messages!` derives these traits.
pub trait HttpAgent:
    Agent<Command: DeserializeOwned + Serialize, Reply: Serialize, Query: DeserializeOwned + Serialize, Answer: Serialize>
{
}

impl<A> HttpAgent for A where
    A: Agent<
            Command: DeserializeOwned + Serialize,
            Reply: Serialize,
            Query: DeserializeOwned + Serialize,
            Answer: Serialize,
        >
{
}

/// The codecs of the modules that a node knows, by name.
#[derive(Clone, Default)]
pub struct Codecs {
    codecs: BTreeMap<&'static str, Arc<dyn Codec>>,
    /// The modules whose states clients may read, each with the function that converts a state to JSON.
    states: BTreeMap<&'static str, ShowState>,
    /// The modules to which clients may listen.
    messages: BTreeMap<&'static str, ShowMessage>,
}

/// Writes a message for listeners as JSON text. Returns `None` if this program cannot read the message.
pub type ShowMessage = fn(&Told) -> Option<String>;

/// Writes a stored state as JSON.
type ShowState = Arc<dyn Fn(StoredState<'_>) -> Result<ExactJson, CodecError> + Send + Sync>;

/// The error for bytes or JSON that do not fit a module's types.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CodecError(String);

/// The codec of one module.
pub trait Codec: Send + Sync {
    /// The module's version. Commands are encoded in this version.
    fn version(&self) -> u32;

    /// The methods and collections, if the module is written with methods or is built in.
    fn description(&self) -> Option<&'static Description>;
    /// Encodes a command that a client has sent.
    fn command(&self, json: &[u8], integers: Integers) -> Result<Vec<u8>, CodecError>;
    /// A stored command of this version as JSON text, or `None` if this program cannot read it.
    fn stored_command(&self, version: u32, bytes: &[u8]) -> Option<String>;
    /// The payload of a delivery that an agent of this module has made, or `None` if it is not text.
    fn stored_payload(&self, bytes: &[u8]) -> Option<String> {
        str::from_utf8(bytes).ok().map(str::to_owned)
    }
    /// The names of the commands, or none if the commands are not an enum.
    fn command_names(&self) -> &'static [&'static str];
    /// A stored reply of any version as JSON text, or `None` if this program cannot read it.
    fn stored_reply(&self, bytes: &[u8]) -> Option<RawJson>;
    /// The reply as JSON text.
    fn reply(&self, bytes: &[u8]) -> Result<Returned, CodecError>;
    /// Encodes a query that a client has sent.
    fn query(&self, json: &[u8], integers: Integers) -> Result<Vec<u8>, CodecError>;
    /// The answer as JSON text.
    fn answer(&self, bytes: &[u8]) -> Result<Returned, CodecError>;
}

impl Codecs {
    /// Adds the module `A`.
    pub fn insert<A: HttpAgent>(&mut self) {
        self.codecs.insert(A::MODULE, Arc::new(TypedCodec::<A>(PhantomData)));
    }

    /// Lets clients read the states of the module `A`.
    pub fn show<A: HttpAgent + Serialize>(&mut self) {
        let show: ShowState = Arc::new(|stored| {
            if needs_rows_to_convert::<A>(stored.version) {
                return Err(error("it belongs to the former code, until the next command converts it"));
            }
            let state: A = read(stored).map_err(|error| CodecError(error.to_string()))?;
            ExactJson::of(&state).map_err(error)
        });
        self.states.insert(A::MODULE, show);
    }

    /// Lets clients listen to the agents of the module `A`.
    pub fn show_messages<A: Tells<Message: Serialize>>(&mut self) {
        self.messages.insert(A::MODULE, |told| serde_json::to_string(&listeners::read_of::<A>(told)?).ok());
    }

    /// Returns the function that writes the module's messages, or `None` if clients may not listen to the module.
    pub fn messages(&self, module: &str) -> Option<ShowMessage> {
        self.messages.get(module).copied()
    }

    /// Whether clients may read the states of `module`.
    pub fn shows(&self, module: &str) -> bool {
        self.states.contains_key(module)
    }

    /// The modules whose states clients may read.
    pub fn shown(&self) -> Vec<&'static str> {
        self.states.keys().copied().collect()
    }

    /// Converts a stored state to JSON. Returns `None` if clients may not read the module's states.
    pub fn state(&self, module: &str, stored: StoredState<'_>) -> Option<Result<ExactJson, CodecError>> {
        Some(self.states.get(module)?(stored))
    }

    /// Returns the codec of a module, or `None` if the node lacks the module.
    pub fn get(&self, module: &str) -> Option<Arc<dyn Codec>> {
        self.codecs.get(module).cloned()
    }

    /// The names of all modules, sorted.
    pub fn names(&self) -> Vec<&'static str> {
        self.codecs.keys().copied().collect()
    }
}

/// Explains why the data of a module is not shown.
pub fn not_shown(module: &str) -> String {
    format!(
        "the type {module} does not show its state: build the node with .show_state() for it, or in Python set \
         show_state=True"
    )
}

struct TypedCodec<A>(PhantomData<fn() -> A>);

impl<A: HttpAgent> Codec for TypedCodec<A> {
    fn description(&self) -> Option<&'static Description> {
        A::METHODS_DESCRIBED
    }

    fn version(&self) -> u32 {
        A::VERSION
    }

    fn command(&self, json: &[u8], integers: Integers) -> Result<Vec<u8>, CodecError> {
        encode_parsed::<A>(&parse::<A::Command>(json, integers)?).map_err(error)
    }

    fn stored_command(&self, version: u32, bytes: &[u8]) -> Option<String> {
        serde_json::to_string(&read_command::<A>(version, bytes).ok()?).ok()
    }

    fn command_names(&self) -> &'static [&'static str] {
        command_names::variants::<A::Command>()
    }

    fn stored_reply(&self, bytes: &[u8]) -> Option<RawJson> {
        serde_json::value::to_raw_value(&stored_reply::<A>(bytes)?).ok()
    }

    fn reply(&self, bytes: &[u8]) -> Result<Returned, CodecError> {
        returned(bytes, A::is_refusing_reply)
    }

    fn query(&self, json: &[u8], integers: Integers) -> Result<Vec<u8>, CodecError> {
        from_json::<A::Query>(json, integers)
    }

    fn answer(&self, bytes: &[u8]) -> Result<Returned, CodecError> {
        returned(bytes, A::is_refusing_answer)
    }
}

fn from_json<T: Wire + DeserializeOwned + Serialize>(json: &[u8], integers: Integers) -> Result<Vec<u8>, CodecError> {
    encode_to_vec(&parse::<T>(json, integers)?).map_err(error)
}

fn parse<T: DeserializeOwned + Serialize>(json: &[u8], integers: Integers) -> Result<T, CodecError> {
    losses::check_reserved(json).map_err(CodecError)?;
    let value: T = read_json(json).map_err(|error| CodecError(plain(&error.to_string())))?;
    losses::check(json, &value, integers).map_err(CodecError)?;
    Ok(value)
}

/// Parses JSON, and accepts the other spellings that [`spellings`] describes.
fn read_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, serde_json::Error> {
    let result = spellings::parse(json);
    // An enum variant that has fields now may have had none in an older version of the module. Clients written for that
    // version send only the variant's name. So read `"name"` as if it were `{"name": {}}`.
    let had_no_fields = |error: &serde_json::Error| {
        error.to_string().starts_with("invalid type: unit variant, expected struct variant")
    };
    if let Err(error) = &result
        && let Ok(name) = serde_json::from_slice::<String>(json)
    {
        match serde_json::from_value(serde_json::json!({ name: {} })) {
            Ok(value) if had_no_fields(error) => return Ok(value),
            Err(removed) if removed.to_string().starts_with(WAS_REMOVED) => return Err(removed),
            _ => {}
        }
    }
    result
}

/// Converts stored bytes to JSON text. It does not return a `Value`, which holds only 64-bit numbers.
pub fn to_json<T: Wire + Serialize>(bytes: &[u8]) -> Result<RawJson, CodecError> {
    let value: T = decode(bytes).map_err(error)?;
    serde_json::value::to_raw_value(&value).map_err(error)
}

/// The JSON of a reply or an answer, or the error for a method that has returned `Err`.
pub type Returned = Result<RawJson, ApiError>;

fn returned<T: Wire + Serialize>(bytes: &[u8], is_refusal: fn(&T) -> bool) -> Result<Returned, CodecError> {
    let value: T = decode(bytes).map_err(error)?;
    let json = serde_json::value::to_raw_value(&value).map_err(error);
    // A refusal that JSON cannot express is still a refusal.
    if is_refusal(&value) {
        Ok(Err(ApiError::refused(json.as_ref().map_or("null", |json| json.get()))))
    } else {
        json.map(Ok)
    }
}

fn error(error: impl std::fmt::Display) -> CodecError {
    CodecError(error.to_string())
}

/// Phrases in serde's errors, each with its replacement in JSON terms. In an error, the name of a Rust type follows the
/// phrase, and is removed with it.
const TYPES: [(&str, &str); 5] = [
    ("expected struct variant ", "expected an object"),
    ("expected tuple variant ", "expected a list"),
    ("expected tuple struct ", "expected a list"),
    ("expected unit struct ", "expected null"),
    ("expected struct ", "expected an object"),
];

/// The phrases that serde uses for the type `u64` and for the kinds of enum variants, each with its replacement in JSON
/// terms.
const CASES: [(&str, &str); 7] = [
    ("expected u64", "expected a whole number of at least 0, without a decimal point"),
    ("unknown variant", "unknown name"),
    ("newtype variant", r#"a name with a value, such as {"name": 1}"#),
    ("tuple variant", r#"a name with a list, such as {"name": [1, 2]}"#),
    ("struct variant", r#"a name with an object, such as {"name": {"field": 1}}"#),
    ("unit variant", r#"a name alone, such as "name""#),
    ("expected unit", "expected null, or the name alone"),
];

/// Rewrites a serde error for people who write JSON and may not know Rust.
pub(crate) fn plain(message: &str) -> String {
    if let Some((before, after)) = message.split_once("expected struct Duration ") {
        return format!(r#"{before}expected a duration, such as {{"secs": 30, "nanos": 0}}, {after}"#);
    }
    for (theirs, ours) in TYPES {
        let Some((before, after)) = message.split_once(theirs) else { continue };
        let (name, rest) = after.split_at(after.find(' ').unwrap_or(after.len()));
        // Replace the phrase only if a type's name follows it. If no name follows, the phrase describes a kind of
        // variant, and is replaced through `CASES` below.
        if name != "at" && name != "variant" {
            return format!("{before}{ours}{rest}");
        }
    }
    CASES.iter().fold(message.to_owned(), |text, (theirs, ours)| text.replace(theirs, ours))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_inside_a_string_is_never_parsed() {
        let read = |text: &str| from_json::<crate::Json>(text.as_bytes(), Integers::Exact);
        for name in ["$serde_json::private::RawValue", r"\u0024serde_json::private::RawValue"] {
            assert!(read(&format!(r#"[{{ "{name}": "1"}}]"#)).unwrap_err().0.contains("is reserved"), "{name}");
            assert!(read(&format!(r#"{{"text": "{name}"}}"#)).is_ok(), "{name}");
        }
    }

    #[test]
    fn the_error_for_a_duration_shows_its_form() {
        let error = from_json::<std::time::Duration>(b"60", Integers::Exact).unwrap_err().0;
        assert!(error.contains(r#"{"secs": 30, "nanos": 0}"#), "{error}");
    }

    #[test]
    fn a_result_may_have_its_names_in_either_case() {
        type Results = Vec<Result<Option<u64>, std::collections::BTreeMap<String, u64>>>;
        let read = |json: &str| read_json::<Results>(json.as_bytes()).map_err(|error| error.to_string());
        let expected = Ok(vec![Ok(None), Err([("ok".to_owned(), 1)].into()), Ok(Some(7))]);
        assert_eq!(read("[{\"Ok\":null},{\"Err\":{\"ok\":1}},{\"Ok\":7}]"), expected);
        assert_eq!(read("[{\"ok\":null},\n{\"err\": {\"ok\":1}},\n\n {\"ok\" : 7}]"), expected);
        assert!(read("[{\"okay\":null}]").unwrap_err().contains("expected `Ok` or `Err`"));
        assert!(read(&format!("[{}{{\"ok\":1}}]", "{\"ok\":1},".repeat(spellings::MAX_CORRECTIONS))).is_err());
    }

    #[test]
    fn an_older_client_leaves_out_what_is_new() {
        dist_agent::messages! {
            pub enum Command {
                Close { #[since(2)] reason: String },
                Open { title: String, #[since(2, default = 3)] priority: u8 },
                Say { text: String, #[removed(2)] loud: bool },
                #[removed(2)] Wave,
            }
        }
        let read = |json: &str| {
            let bytes = from_json::<Command>(json.as_bytes(), Integers::Exact).map_err(|error| error.to_string())?;
            Ok::<_, String>(decode::<Command>(&bytes).unwrap())
        };
        assert_eq!(read(r#""close""#), Ok(Command::Close { reason: String::new() }));
        assert_eq!(read(r#"{"close":{}}"#), Ok(Command::Close { reason: String::new() }));
        assert_eq!(read(r#"{"open":{"title":"t"}}"#), Ok(Command::Open { title: "t".to_owned(), priority: 3 }));
        assert!(read(r#"{"say":{"text":"t","loud":true}}"#).is_ok());
        for removed in [r#""wave""#, r#"{"wave":{}}"#] {
            assert!(read(removed).unwrap_err().contains("was removed in version 2"), "{:?}", read(removed));
        }
        assert!(read(r#""say""#).unwrap_err().contains("expected a name with an object"), "{:?}", read(r#""say""#));
    }

    #[test]
    fn a_command_with_a_removed_value_carries_the_hash_of_the_old_program() {
        dist_agent::messages! {
            pub struct Old { text: String, loud: bool, seen: u8 }
            pub struct New { text: String, #[removed(2)] loud: bool, #[removed(2)] #[serde(skip)] seen: u8 }
        }
        impl Agent for New {
            dist_agent::versions!();
            const MODULE: &'static str = "new";
            type Command = New;
            type Reply = ();
            type Query = ();
            type Answer = ();
        }
        let encode = |json: &str| TypedCodec::<New>(PhantomData).command(json.as_bytes(), Integers::Exact).unwrap();
        let (with, without) = (encode(r#"{"text":"a long text","loud":true}"#), encode(r#"{"text":"a long text"}"#));
        let old = encode_to_vec(&Old { text: "a long text".to_owned(), loud: true, seen: 0 }).unwrap();
        let header = with.strip_suffix(&without[..]).unwrap();
        assert!(header.ends_with(&raft_kv::fingerprint(&old).to_le_bytes()));
        assert_eq!(encode_to_vec(&decode::<New>(&with).unwrap()).unwrap(), without);
    }

    #[test]
    fn errors_describe_the_json_that_is_expected() {
        #[derive(Debug, serde::Deserialize)]
        #[serde(rename_all = "snake_case")]
        #[expect(dead_code, reason = "only serde uses the fields")]
        enum Command {
            Add(u64),
            Say { text: String },
            Pair(u64, u64),
            Stop,
        }
        let rows = [
            (
                r#""add""#,
                r#"invalid type: a name alone, such as "name", expected a name with a value, such as {"name": 1}"#,
            ),
            (
                r#""say""#,
                r#"invalid type: a name alone, such as "name", expected a name with an object, such as {"name": {"field": 1}}"#,
            ),
            (r#"{"say":5}"#, "invalid type: integer `5`, expected an object at line 1 column 8"),
            (r#"{"pair":5}"#, "invalid type: integer `5`, expected a list at line 1 column 9"),
            (r#"{"stop":1}"#, "invalid type: integer `1`, expected null, or the name alone at line 1 column 9"),
            (r#"{"ad":1}"#, "unknown name `ad`, expected one of `add`, `say`, `pair`, `stop` at line 1 column 5"),
        ];
        for (json, expected) in rows {
            let error = serde_json::from_str::<Command>(json).unwrap_err().to_string();
            assert_eq!(plain(&error), expected, "{json}: {error}");
        }
    }
}
