//! The app's runner of methods, and the class `diary`. The runner is a thread. Its answers depend only on its calls, and
//! the simulation's thread blocks during each call. So a run still repeats.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::sync::Arc;

use dist_agent_app::pipes::Pipes;
use dist_agent_app::pool::Pool;
use dist_agent_app::protocol::VERSION;
use serde_json::{Value, json};

use super::task_runner::{AUDIT, ERRAND, HANG, REFLECT};
use super::till::{Release, TILL};
use super::{MODULE, PARTNER};
use crate::exact::subject::HOUR;

/// No agent has this many rows or timers.
const MAX_ROWS: usize = 500;

pub fn start(release: Release) -> Arc<Pool> {
    let pipes = Pipes::create().unwrap();
    let calls = BufReader::new(File::open(pipes.folder().join("calls")).unwrap()).lines();
    let results = File::options().write(true).open(pipes.folder().join("results")).unwrap();
    std::thread::spawn(move || Runner { calls, results }.serve(release));
    Pool::attach(pipes).unwrap()
}

struct Runner {
    calls: Lines<BufReader<File>>,
    results: File,
}

impl Runner {
    fn serve(mut self, release: Release) {
        writeln!(self.results, "{}", manifest(release)).unwrap();
        loop {
            let call = <[Value; 3]>::try_from(self.receive()).unwrap();
            let [mut ending, state, value] = if call[0]["module"] == TILL {
                release.run(&call, || self.read(json!({"range": {"collection": "entries", "limit": MAX_ROWS}})))
            } else {
                self.run_diary(&call)
            };
            ending["number"] = call[0]["number"].clone();
            self.results.write_all(format!("{ending}\t{state}\t{value}\n").as_bytes()).unwrap();
        }
    }

    fn run_diary(&mut self, [head, state, arguments]: &[Value; 3]) -> [Value; 3] {
        let mut state = if state.is_null() { json!({}) } else { state.clone() };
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
            (_, "act") => actions = reply.take(),
            (_, "clear") => actions = json!([{"clear": "lines"}]),
            (_, "close") => actions = json!(["end"]),
            (_, "refuse") => end = "refused",
            (_, "view") => reply = self.view(&state),
            other => panic!("the runner has got the call {other:?}"),
        }
        [json!({"end": end, "actions": actions}), state, reply]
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

fn manifest(release: Release) -> Value {
    let methods = ["write", "note", "act", "clear", "close", "echo", "refuse", "view"].map(|name| {
        let kind = if name == "view" { "query" } else { "command" };
        json!({"name": name, "kind": kind, "arguments": {"properties": {"number": {}, "value": {}}}})
    });
    let tasks = [REFLECT, AUDIT, ERRAND, HANG].map(|name| json!({"name": name}));
    json!({"protocol": VERSION, "tasks": tasks, "modules": [release.manifest(), {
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
        {"run": {"task": REFLECT, "arguments": {"task": text}, "then": note}},
    ])
}
