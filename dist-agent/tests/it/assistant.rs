//! Runs the example `assistant` on three nodes, with a model and a tool that the test serves over HTTP. The calling
//! node is killed during each call.
//!
//! The model and the tool are *sinks*: external services that the nodes call. `ASSISTANT_ROUNDS` sets the number of
//! rounds, by default one. Each round books a table. In every second round, the node is killed just after the sink has
//! answered, so that the answer may or may not be stored.

use std::collections::BTreeMap;
use std::io::{BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::{Cluster, Response, command_of, example, number_from, read_request, run_command, until};

const TIMEOUT: Duration = Duration::from_secs(40);
const SESSION: &str = "/v1/agents/default/assistant/ann";
const AUTHORIZATION: (&str, &str) = ("Authorization", "Bearer a-token-of-bob-for-tests");
/// The longest time between a sink's answer and the kill. Storing an answer takes a few milliseconds.
const MAX_KILL_DELAY_MICROS: u64 = 15_000;

/// A request of a node to a sink, which has not been answered yet.
struct Call {
    socket: TcpStream,
    /// The index of the calling node.
    node: usize,
    sink: String,
    key: String,
    body: Value,
}

impl Call {
    /// Returns `None` if the node was killed before it had sent the whole request.
    fn read(socket: TcpStream) -> Option<Self> {
        socket.set_nonblocking(false).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let (head, body) = read_request(&mut BufReader::new(&socket))?;
        assert_eq!(head["X-Agent"], "default/assistant/ann");
        // The request begins with "POST /SINK/NODE".
        let words: Vec<&str> = head[""].split([' ', '/']).collect();
        let (sink, node, key) = (words[2].to_owned(), words[3].parse().unwrap(), head["Idempotency-Key"].clone());
        Some(Self { socket, node, sink, key, body: serde_json::from_slice(&body).unwrap() })
    }

    fn answer(&mut self, command: &Value) {
        let body = json!({ "command": command }).to_string();
        let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close";
        let response = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        // This fails if the calling node is dead. Another node then repeats the call.
        let _ = self.socket.write_all(response.as_bytes());
    }
}

struct Test {
    cluster: Cluster,
    sinks: TcpListener,
    unanswered: Vec<Call>,
    /// The calls that a sink has carried out, by idempotency key. Each has the request's body and the sink's answer,
    /// which is a command for the agent.
    acted: BTreeMap<String, (Value, Value)>,
    repeated_calls: usize,
    /// The expected conversation (the "talk") of the assistant.
    talk: Vec<Value>,
    _files: [tempfile::NamedTempFile; 2],
}

impl Test {
    fn start() -> Self {
        let sinks = TcpListener::bind("127.0.0.1:0").unwrap();
        sinks.set_nonblocking(true).unwrap();
        let mut clients = tempfile::NamedTempFile::new().unwrap();
        let token = AUTHORIZATION.1.trim_start_matches("Bearer ");
        write!(clients, "[[client]]\nname = \"bob\"\nrole = \"write\"\ntoken = \"{token}\"\n").unwrap();
        let (file, options) = crate::support::sink_options(include_str!("../../examples/assistant/sinks.toml"));
        let flags = [0, 1, 2].map(|node| {
            let sink = |name| format!("--sink={name}=http://{}/{name}/{node}", sinks.local_addr().unwrap());
            [sink("model"), sink("tool"), options.clone(), format!("--tokens={}", clients.path().display())]
        });
        let flags = flags.each_ref().map(|flags| flags.each_ref().map(String::as_str));
        let flags = flags.each_ref().map(|flags| flags.as_slice());
        let cluster = Cluster::with_flags_for_each(&example("assistant"), &[("NO_STAND_INS", "1")], false, &flags);
        Self {
            cluster,
            sinks,
            unanswered: Vec::new(),
            acted: BTreeMap::new(),
            repeated_calls: 0,
            talk: Vec::new(),
            _files: [clients, file],
        }
    }

    /// Sends a command or a query, and repeats it with the same key after a temporary error.
    fn post(&self, route: &str, body: Value) -> Response {
        let (path, key) = (format!("{SESSION}/{route}"), format!("test-{}", rand::random::<u64>()));
        let headers = [AUTHORIZATION, ("Idempotency-Key", &key)];
        until(TIMEOUT, "the node answers", || {
            let response = self.cluster.client(0).send("POST", &path, &headers, Some(body.to_string().as_bytes()));
            (response.status < 503).then_some(response)
        })
    }

    fn reply(&self, command: Value) -> Value {
        self.post("command", command).expect(200).json()["reply"].take()
    }

    fn stored_talk(&self) -> Vec<Value> {
        let mut talk = Vec::new();
        loop {
            let page = self.post("query", json!({"talk": {"from": talk.len()}})).expect(200).json();
            match page["answer"].as_array().unwrap().as_slice() {
                [] => return talk,
                entries => talk.extend_from_slice(entries),
            }
        }
    }

    /// Accepts calls. A call with a known key gets the stored answer, as from a service with idempotency keys.
    fn answer_repeated_calls(&mut self) {
        self.unanswered.extend(self.sinks.incoming().map_while(Result::ok).filter_map(Call::read));
        self.unanswered.retain_mut(|call| {
            let Some((body, command)) = self.acted.get(&call.key) else { return true };
            assert_eq!(&call.body, body);
            call.answer(command);
            self.repeated_calls += 1;
            false
        });
    }

    /// Waits for a new call, and records it as carried out. Kills and restarts the calling node, and answers all
    /// repetitions of the call. Then checks that the answer has added `entry` to the talk.
    fn serve(&mut self, (sink, body): (&str, Value), command: Value, entry: Value, answers_first: bool) {
        let mut call = until(TIMEOUT, "a call with a new key", || {
            self.answer_repeated_calls();
            self.unanswered.pop()
        });
        assert_eq!((call.sink.as_str(), &call.body), (sink, &body));
        self.acted.insert(call.key.clone(), (body, command.clone()));
        if answers_first {
            call.answer(&command);
            std::thread::sleep(Duration::from_micros(rand::random_range(0..MAX_KILL_DELAY_MICROS)));
        }
        let node = &mut self.cluster.nodes[call.node];
        node.kill();
        node.start();
        node.wait_until_ready();
        self.talk.push(entry);
        let talk = until(TIMEOUT, "the call is repeated with its key, and the answer is in the talk", || {
            self.answer_repeated_calls();
            Some(self.stored_talk()).filter(|talk| talk.len() >= self.talk.len())
        });
        assert_eq!(talk, self.talk);
    }
}

#[test]
#[ignore = "long"]
fn model_and_tool_act_once_although_the_calling_node_is_killed_during_each_call() {
    let mut test = Test::start();
    let rounds = number_from("ASSISTANT_ROUNDS", 1);
    for call in 1..=rounds {
        let (answers_first, action) = (call % 2 == 0, format!("book table {call}"));
        assert_eq!(test.reply(json!({"say": {"text": "a table, please"}})), Value::Null);
        test.talk.push(json!({"person": "a table, please"}));
        let proposed = json!({"proposed": {"call": call, "action": action}});
        test.serve(
            ("model", json!(test.talk.len())),
            json!({"model_proposed": {"action": action}}),
            proposed,
            answers_first,
        );

        test.post("command", json!({"tool_answered": {"text": "a fake"}})).expect_error(403, "forbidden");
        for other in [call - 1, call + 1] {
            let refusal =
                test.post("command", json!({"approve": {"call": other}})).expect(409).json()["refusal"].take();
            assert!(refusal.as_str().unwrap().starts_with(&format!("call {other} is not waiting")), "{refusal}");
        }
        assert_eq!(test.reply(json!({"approve": {"call": call}})), Value::Null);
        test.talk.push(json!({"approved": {"call": call, "by": "bob"}}));
        test.serve(
            ("tool", json!(action)),
            json!({"tool_answered": {"text": "ok"}}),
            json!({"tool": "ok"}),
            answers_first,
        );
        let (command, entry) =
            (json!({"model_answered": {"text": "It is booked."}}), json!({"model": "It is booked."}));
        test.serve(("model", json!(test.talk.len())), command, entry, answers_first);
    }
    let stored = test.cluster.client(0).send("GET", SESSION, &[AUTHORIZATION], None).expect(200).json();
    assert_eq!([&stored["effects_waiting"], &stored["dead_letters"]], [0, 0]);
    test.answer_repeated_calls();
    assert!(test.unanswered.is_empty() && test.repeated_calls >= 3 * rounds.div_ceil(2));
    println!("{} calls acted once each, and {} were repeated", test.acted.len(), test.repeated_calls);
}

#[test]
fn the_stand_ins_book_a_table_in_the_console() {
    let directory = tempfile::tempdir().unwrap();
    let script = directory.path().join("script");
    let first = r#"{"person":"book a table"},{"proposed":{"call":1,"action":"book a table"}}"#;
    let rest = r#"{"approved":{"call":1,"by":"anonymous"}},{"tool":"done: book a table"}"#;
    let last = r#"{"model":"The tool reports: done: book a table"}"#;
    let talk = r#"{"talk":{"from":0}}"#;
    let lines = [
        r#"command default assistant ann {"say": {"text": "book a table"}}"#.to_owned(),
        format!("until query default assistant ann {talk} [{first}]"),
        r#"command default assistant ann {"approve": {"call": 1}}"#.to_owned(),
        format!("until query default assistant ann {talk} [{first},{rest},{last}]"),
    ];
    std::fs::write(&script, lines.join("\n")).unwrap();
    let mut dev = command_of(&example("assistant"));
    dev.env("NO_STAND_INS", "").args(["dev", "--nodes", "1", "--memory", "--script"]).arg(script);
    let (code, output) = run_command(&mut dev);
    assert_eq!(code, 0, "{output}");
}
