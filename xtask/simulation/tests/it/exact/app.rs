//! An app with the class `diary` and one task. The nodes run the production module, and a thread is their runner. Its
//! answers depend only on its calls, and the simulation's thread blocks during each call. So a run still repeats.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use dist_agent::state_machine::registry::Registry;
use dist_agent::{Agents, Caller, Delivery, NotDelivered, SinkAnswer};
use dist_agent_app::module::{AppModule, RustModules, modules};
use dist_agent_app::pipes::Pipes;
use dist_agent_app::pool::Pool;
use dist_agent_app::protocol::VERSION;
use dist_agent_app::task_call::TaskCall;
use serde_json::{Value, json};

pub use self::agent::Relay;
use super::requests::TIMEOUT;
use super::subject::HOUR;
use crate::cluster::PATIENT;

pub const MODULE: &str = "diary";
/// The key of the agent that the method `write` calls, and of the [`Relay`].
pub const PARTNER: &str = "partner";
const TASK: &str = "reflect";
/// The longest patience that needs no claims.
const PATIENCE: Duration = Duration::from_secs(5);
/// No diary has this many rows or timers.
const MAX_ROWS: usize = 500;

#[derive(Clone)]
pub struct App {
    pub module: &'static AppModule,
    /// While this is `false`, tasks hang.
    pub tasks_may_end: Arc<AtomicBool>,
}

impl App {
    pub fn start() -> Self {
        let pipes = Pipes::create().unwrap();
        let calls = BufReader::new(File::open(pipes.folder().join("calls")).unwrap()).lines();
        let results = File::options().write(true).open(pipes.folder().join("results")).unwrap();
        std::thread::spawn(move || Runner { calls, results }.serve());
        let module = modules(&Pool::attach(pipes).unwrap(), Arc::new(NoRustModules)).unwrap()[0];
        Self { module, tasks_may_end: Arc::default() }
    }

    pub fn register(&self, registry: &mut Registry) {
        let may_end = self.tasks_may_end.clone();
        self.module.register(registry).unwrap();
        registry.register::<Relay>().unwrap();
        registry.sink_fn(TASK, PATIENCE, move |agents, delivery| run_task(may_end.clone(), agents, delivery)).unwrap();
    }
}

/// Streams the task's arguments, and returns them. The production sink would need real time for its runner.
async fn run_task(may_end: Arc<AtomicBool>, agents: Agents, delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
    let call = TaskCall::parse(&delivery.payload).unwrap();
    while !may_end.load(Relaxed) {
        tokio::time::sleep(PATIENT.interval).await;
    }
    let stream = call.stream(call.arguments.get()).unwrap();
    let streamed = agents.command_from(Caller::Sink(TASK.to_owned()), &delivery.sender, stream, None, TIMEOUT).await;
    streamed.map_err(|error| NotDelivered::Later(error.to_string()))?;
    let (version, command) = call.answer(Ok(call.arguments.get())).unwrap().unwrap();
    Ok(SinkAnswer::encoded(MODULE, version, command))
}

struct Runner {
    calls: Lines<BufReader<File>>,
    results: File,
}

impl Runner {
    fn serve(mut self) {
        writeln!(self.results, "{}", manifest()).unwrap();
        loop {
            let [head, mut state, arguments] = <[Value; 3]>::try_from(self.receive()).unwrap();
            if state.is_null() {
                state = json!({});
            }
            let (mut end, mut actions, mut reply) = ("done", json!([]), arguments["value"].clone());
            match (head["kind"].as_str().unwrap(), head["method"].as_str().unwrap()) {
                ("index", _) => {
                    let values = Vec::from_iter(state.get("text").map(|text| [text]));
                    reply = json!([{"values": values}]);
                }
                ("convert", "") | (_, "echo") => {}
                (_, "write") => {
                    state = json!({"text": reply});
                    actions = actions_of_write(&arguments["number"], &reply);
                }
                (_, "note") => actions = json!([{"push": ["lines", [1, reply]]}]),
                (_, "clear") => actions = json!([{"clear": "lines"}]),
                (_, "close") => actions = json!(["end"]),
                (_, "refuse") => end = "refused",
                (_, "view") => reply = self.view(&state),
                other => panic!("the runner has got the call {other:?}"),
            }
            let ending = json!({"end": end, "number": head["number"], "actions": actions});
            self.results.write_all(format!("{ending}\t{state}\t{reply}\n").as_bytes()).unwrap();
        }
    }

    /// Lists the state's text, the lines, the keys of the pages, and the names of the timers.
    fn view(&mut self, state: &Value) -> Value {
        let mut all = vec![state["text"].clone()];
        all.extend(self.read(json!({"range": {"collection": "lines", "limit": MAX_ROWS}})).into_iter().skip(1));
        let pages = self.read(json!({"range": {"collection": "pages", "limit": MAX_ROWS}}));
        let timers = self.read(json!({"timers": {"limit": MAX_ROWS}}));
        for pairs in [&pages[0]["ok"]["rows"], &timers[0]["ok"]] {
            all.extend(pairs.as_array().into_iter().flatten().map(|pair| pair[0].clone()));
        }
        Value::Array(all)
    }

    fn read(&mut self, read: Value) -> Vec<Value> {
        writeln!(self.results, "{}", json!({"read": read})).unwrap();
        self.receive()
    }

    fn receive(&mut self) -> Vec<Value> {
        let line = self.calls.next().unwrap().unwrap();
        line.split('\t').map(|part| serde_json::from_str::<Value>(part).unwrap()).collect()
    }
}

fn manifest() -> Value {
    let methods = ["write", "note", "clear", "close", "echo", "refuse", "view"].map(|name| {
        let kind = if name == "view" { "query" } else { "command" };
        json!({"name": name, "kind": kind, "arguments": {"properties": {"number": {}, "value": {}}}})
    });
    json!({"protocol": VERSION, "tasks": [{"name": TASK}], "modules": [{
        "name": MODULE,
        "methods": methods,
        "collections": [{"name": "lines", "kind": "list"}, {"name": "pages", "kind": "map"}],
        "indexes": [{"name": "by_text", "each": true, "members": [{"type": "str"}]}],
    }]})
}

/// The text has a secret, so the partner gets only the number.
fn actions_of_write(number: &Value, text: &Value) -> Value {
    let (name, hour_ms) = (number.to_string(), HOUR.as_secs() * 1_000);
    let ring = json!({"method": "note", "arguments": {"value": {"timer": text}}});
    let note = json!({"method": "note", "arguments": {}, "into": "value"});
    json!([
        {"put": ["pages", ["page", number], [1, text]]},
        {"timer": {"name": name, "when": {"after": hour_ms}, "call": ring}},
        {"timer": {"name": "soon", "when": {"after": 300}, "call": ring}},
        {"send": {"module": MODULE, "key": PARTNER, "command": {"echo": {"value": number}}, "then": note}},
        {"send": {"module": MODULE, "key": PARTNER, "command": {"refuse": {"value": number}}, "or_else": note}},
        {"run": {"task": TASK, "arguments": {"task": text}, "then": note}},
    ])
}

struct NoRustModules;

impl RustModules for NoRustModules {
    fn command(&self, _: &str, _: &[u8]) -> Option<Result<Vec<u8>, String>> {
        None
    }

    fn reply(&self, _: &str, _: &[u8]) -> Option<String> {
        None
    }
}

#[dist_agent::agent("relay")]
mod agent {
    use dist_agent::Context;

    use super::MODULE;

    /// Calls a diary from Rust. Such a call is stored without a version.
    #[derive(Default)]
    pub struct Relay {
        pub last: u64,
    }

    impl Relay {
        pub fn pass(&mut self, cx: &mut Context<Self>, to: String, number: u64) {
            self.last = number;
            cx.call_app::<()>(MODULE, &to, "note", serde_json::json!({"value": {"relay": number}}));
        }
    }
}
