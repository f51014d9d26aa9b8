//! The hidden subcommand `app-test`, which holds the agents of an SDK's `TestAgents`. The test's process is the runner.
//!
//! Each line of the standard input is a [`Request`]. Each response on the standard output consists of
//! [`RESPONSE_MARK`], an HTTP status, a tab, JSON and a line break. The manifest's version also covers this protocol.

use std::io::{self, Write as _};
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use dist_agent_api::Code;
use dist_agent_api::bodies::Counted;
use dist_agent_app::pipes::Pipes;
use dist_agent_app::pool::Pool;
use dist_agent_app::stored;
use dist_agent_app::task_call::TaskCall;
use dist_agent_app::versions::TypeRecord;
use dist_agent_auth::Action;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_core::testing::HeldCall;
use dist_agent_core::testing::encoded::EncodedAgents;
use dist_agent_core::{AgentId, Caller, Failure, Role};
use dist_agent_json::codec::{Codec, Codecs, Integers};
use dist_agent_json::indexes::JsonIndex;
use dist_agent_json::searches::{Searched, Values, grouped, read, write_page};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::app;
use super::http::agents::atomic;

/// Separates a response from the text that agents in Rust may have printed.
const RESPONSE_MARK: char = '\x1e';

/// An agent is given by its address. The user's values are JSON in strings, which keeps their numbers exact.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Request {
    /// Creates the pipes for `Load`, and returns their folder.
    Pipes,
    /// Reads a manifest from the pipes, and adds or replaces its modules. The folder keeps the earlier types.
    Load(PathBuf),
    Command(String, TestCaller, String),
    Query(String, TestCaller, String),
    /// Runs the items of an atomic batch in a quota, and returns the JSON of a node's answer.
    Atomically(String, TestCaller, String),
    /// Returns an agent's state with its version, or `null`.
    State(String),
    /// Returns the keys of the selected agents.
    Find {
        quota: String,
        module: String,
        index: String,
        prefix: Vec<String>,
        range: [Bound<String>; 2],
        zone: Option<String>,
    },
    /// Returns the JSON with which a node answers a search or a count over HTTP.
    Search(Search),
    /// Lets this many milliseconds pass.
    Advance(u64),
    Now,
    HoldCalls,
    Shuffle(u64),
    HeldCalls,
    /// Delivers the held call with this id.
    Deliver(String),
    /// Returns the call that was delivered, or `null`.
    DeliverOne,
    DeliverAll,
    TakeTold(String),
    /// Returns the sender, the target and the bytes of each outgoing effect.
    TakeEffects,
    /// Acts as the task that an agent has started with this payload.
    Task(String, String, TaskEvent),
}

#[derive(Deserialize)]
struct Search {
    /// The quota, the module and the index.
    names: [String; 3],
    is_count: bool,
    body: String,
    cursor: Option<String>,
    limit: Option<u32>,
    caller: TestCaller,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum TestCaller {
    Program,
    Unknown,
    Agent(String),
    Sink(String),
    User(String),
    Client(Option<String>, Role),
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum TaskEvent {
    /// A command or query of the running task, whose result is returned.
    Command(String),
    Query(String),
    Stream(String),
    Reply(String),
    Refuse(String),
    Fail(String),
}

/// Serves requests until the input ends. `program` has the modules in Rust, such as `budget`.
pub(super) fn run(program: Result<(Arc<Registry>, Codecs), String>) -> ExitCode {
    match program.map_err(io::Error::other).and_then(serve) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve(program: (Arc<Registry>, Codecs)) -> io::Result<()> {
    // The test shard fails a test with a panic, whose message goes into the response.
    std::panic::set_hook(Box::new(|_| {}));
    let mut test = Test { loaded: program.clone(), program, pipes: None, agents: EncodedAgents::default() };
    for line in io::stdin().lines() {
        let line = line?;
        let handled = catch_unwind(AssertUnwindSafe(|| test.handle(&line))).unwrap_or_else(|panic| {
            let message = panic.downcast_ref::<String>().map(String::as_str);
            Err(failed(message.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("the node has panicked")))
        });
        let (status, body) = match handled {
            Ok(value) => (200, value.to_string()),
            Err(error) => (error.code.status(), serde_json::to_string(&error.body())?),
        };
        let mut output = io::stdout().lock();
        writeln!(output, "{RESPONSE_MARK}{status}\t{body}")?;
        output.flush()?;
    }
    Ok(())
}

struct Test {
    program: (Arc<Registry>, Codecs),
    /// The modules of the program, and the loaded classes.
    loaded: (Arc<Registry>, Codecs),
    pipes: Option<Pipes>,
    agents: EncodedAgents,
}

impl Test {
    fn handle(&mut self, line: &str) -> Result<Value, ApiError> {
        Ok(match parse::<Request>(line.as_bytes())? {
            Request::Pipes => self.pipes.insert(Pipes::create().map_err(failed)?).folder().to_string_lossy().into(),
            Request::Load(directory) => self.load(&directory)?.into(),
            Request::Command(id, caller, json) => {
                let id = AgentId::from_stored(&id)?;
                let codec = self.codec(id.module())?;
                let command = codec.command(json.as_bytes(), Integers::Exact).map_err(invalid)?;
                let reply = self.agents.command(&id, (codec.version(), command), caller.parse()?)?;
                codec.reply(&reply).map_err(failed)??.get().into()
            }
            Request::Query(id, caller, json) => {
                let id = AgentId::from_stored(&id)?;
                let codec = self.codec(id.module())?;
                let query = codec.query(json.as_bytes(), Integers::Exact).map_err(invalid)?;
                let answer = self.agents.query(&id, query, &caller.parse()?)?;
                codec.answer(&answer).map_err(failed)??.get().into()
            }
            Request::Atomically(quota, caller, json) => {
                let items: Vec<_> = parse(json.as_bytes())?;
                let admit = |id: &AgentId, _: Action<'_>| Ok((self.codec(id.module())?, self.agents.module(id)));
                let (calls, shapes) = atomic::read((&quota, &caller.parse()?, Integers::Exact), &items, admit)?;
                serde_json::to_string(&atomic::write(&shapes, &self.agents.atomically(calls)?)?).map_err(failed)?.into()
            }
            Request::State(id) => match self.agents.state(&AgentId::from_stored(&id)?) {
                Some(state) => json!([state.version, stored::state(state).map_err(failed)?]),
                None => Value::Null,
            },
            Request::Find { quota, module, index, prefix, range, zone } => {
                let index = JsonIndex::named(&*self.codec(&module)?, &module, &index)?;
                let prefix = Vec::from_iter(prefix.iter().map(String::as_str));
                let [lower, upper] = range.each_ref().map(|bound| bound.as_ref().map(String::as_str));
                self.agents.find(&index.selection(&quota, &module, &prefix, lower, upper, zone.as_deref())?)?.into()
            }
            Request::Search(search) => self.search(search)?.into(),
            Request::Advance(millis) => {
                self.agents.pass(Duration::from_millis(millis));
                Value::Null
            }
            Request::Now => self.agents.now().as_millis().into(),
            Request::HoldCalls => {
                self.agents.hold_calls();
                Value::Null
            }
            Request::Shuffle(seed) => {
                self.agents.shuffle(seed);
                Value::Null
            }
            Request::HeldCalls => self.agents.held_calls().iter().map(call_json).collect(),
            Request::Deliver(id) => {
                self.agents.deliver(&id);
                Value::Null
            }
            Request::DeliverOne => self.agents.deliver_one().as_ref().map_or(Value::Null, call_json),
            Request::DeliverAll => {
                self.agents.deliver_all();
                Value::Null
            }
            Request::TakeTold(id) => {
                self.agents.take_told(&AgentId::from_stored(&id)?).iter().filter_map(stored::message).collect()
            }
            Request::TakeEffects => {
                self.agents.take_effects().iter().map(|sent| json!([sent.sender, sent.target, sent.bytes])).collect()
            }
            Request::Task(id, payload, event) => self.act_as_task(&AgentId::from_stored(&id)?, &payload, event)?,
        })
    }

    fn load(&mut self, directory: &Path) -> Result<(), ApiError> {
        let pipes = self.pipes.take().ok_or_else(|| invalid("there are no pipes: request them before `load`"))?;
        let pool = Pool::attach(pipes).map_err(invalid)?;
        let record = TypeRecord::check(pool.manifest(), directory).map_err(invalid)?;
        let (mut registry, mut codecs) = (Registry::clone(&self.program.0), self.program.1.clone());
        app::add_modules(&pool, &mut registry, &mut codecs).map_err(invalid)?;
        record.store().map_err(failed)?;
        self.agents.load(&registry);
        self.loaded = (Arc::new(registry), codecs);
        Ok(())
    }

    fn search(&self, search: Search) -> Result<String, ApiError> {
        let ([quota, module, index], (registry, codecs)) = (&search.names, &self.loaded);
        let (codec, body) = (&*self.codec(module)?, search.body.as_bytes());
        let searched = Searched { codecs, codec, registry, quota, module, index };
        let index = searched.index()?;
        if search.is_count {
            let (selection, has_groups) = searched.count(read(body, parse)?)?;
            let counted = if has_groups {
                grouped(&self.agents.groups(&selection)?)?
            } else {
                Counted { count: self.agents.count(&selection)?, next: None, groups: None }
            };
            return serde_json::to_string(&counted).map_err(failed);
        }
        let (mut selection, query) = searched.find(read(body, parse)?, Integers::Exact)?;
        selection.limit = search.limit.unwrap_or(selection.limit);
        (selection.caller, selection.cursor) = (search.caller.parse()?, search.cursor);
        let page = self.agents.find_page(&selection, registry.module(module).zip(query.as_deref()))?;
        let mut json = Vec::new();
        // A test gets the text of each failure, whichever caller it plays.
        write_page(
            &mut json,
            page,
            Values::Of(index),
            codec,
            &Caller::Client { name: None, role: dist_agent_api::Role::Admin },
        )?;
        String::from_utf8(json).map_err(failed)
    }

    fn act_as_task(&mut self, id: &AgentId, payload: &str, event: TaskEvent) -> Result<Value, ApiError> {
        let (call, codec) = (TaskCall::parse(payload.as_bytes()).map_err(invalid)?, self.codec(id.module())?);
        let caller = Caller::Sink(call.task.clone());
        let has_ended = self.agents.state(id).is_none_or(|state| !call.belongs_to(state.bytes));
        let answer = match event {
            TaskEvent::Command(_) | TaskEvent::Query(_) if has_ended => {
                return Err(ApiError::refused(stored::AGENT_ENDED));
            }
            _ if has_ended => return Ok(Value::Null),
            TaskEvent::Command(json) => {
                let command = (codec.version(), call.request(&json).map_err(invalid)?);
                return Ok(codec.reply(&self.agents.command(id, command, caller)?).map_err(failed)??.get().into());
            }
            TaskEvent::Query(json) => {
                let answer = self.agents.query(id, call.request(&json).map_err(invalid)?, &caller)?;
                return Ok(codec.answer(&answer).map_err(failed)??.get().into());
            }
            TaskEvent::Stream(message) => Ok(Some((codec.version(), call.stream(&message).map_err(invalid)?))),
            TaskEvent::Reply(result) => call.answer(Ok(result.as_str())),
            TaskEvent::Refuse(refusal) => call.answer(Err(Failure::Refused(refusal))),
            TaskEvent::Fail(text) => call.answer(Err(Failure::Other(text))),
        };
        let dead = |reason: String| failed(format!("the task becomes a dead letter ({reason}): add `or_else`"));
        if let Some(command) = answer.map_err(dead)? {
            codec.reply(&self.agents.command(id, command, caller)?).map_err(failed)??;
        }
        Ok(Value::Null)
    }

    fn codec(&self, module: &str) -> Result<Arc<dyn Codec>, ApiError> {
        self.loaded.1.get(module).ok_or_else(|| {
            let known = self.loaded.1.names().join(", ");
            ApiError::new(Code::UnknownModule, format!("this test has no module {module:?}: use one of {known}"))
        })
    }
}

impl TestCaller {
    fn parse(self) -> Result<Caller, ApiError> {
        Ok(match self {
            Self::Program => Caller::Program,
            Self::Unknown => Caller::Unknown,
            Self::Agent(id) => Caller::Agent(AgentId::from_stored(&id)?),
            Self::Sink(name) => Caller::Sink(name),
            Self::User(subject) => Caller::User { subject },
            Self::Client(name, role) => Caller::Client { name, role },
        })
    }
}

fn call_json(call: &HeldCall) -> Value {
    let kind = format!("{:?}", call.kind).to_lowercase();
    json!([call.id, call.sender.as_stored(), call.target.as_stored(), kind, call.is_ready])
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(json).map_err(invalid)
}

fn invalid(error: impl ToString) -> ApiError {
    ApiError::invalid(error.to_string())
}

fn failed(error: impl ToString) -> ApiError {
    ApiError::new(Code::AgentFailed, error.to_string())
}
