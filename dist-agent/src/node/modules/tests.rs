//! Tests the built-in modules with commands and queries in JSON.

use std::time::Duration;

use dist_agent_core::agent::module::Inputs;
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_core::stored::message::AgentCell;
use dist_agent_core::stored::outcome::StateChange;
use dist_agent_core::stored::state::StoredState;
use dist_agent_core::stored::timers::{Moment, Schedule};
use dist_agent_json::codec::{Codecs, HttpAgent, Integers};
use dist_agent_json::flat::FlatJson;
use rafted_value::LogTime;
use serde_json::{Value, json};

use super::*;

/// A test harness for one agent, which gets its commands as JSON. A tick is one second.
struct Harness {
    registry: Registry,
    codecs: Codecs,
    id: AgentId,
    state: Option<Vec<u8>>,
    schedule: Schedule,
    now: u64,
    is_replay: bool,
}

impl Harness {
    fn new<A: HttpAgent>() -> Harness {
        let mut registry = Registry::new();
        registry.register::<A>().unwrap();
        let mut codecs = Codecs::default();
        codecs.insert::<A>();
        let id = AgentId::new("q", A::MODULE, "k").unwrap();
        Harness { registry, codecs, id, state: None, schedule: Schedule::Idle, now: 5_300, is_replay: false }
    }

    fn moment(&self) -> Moment {
        let moment = Moment::new(LogTime::from_millis(self.now), Duration::from_secs(1));
        if self.is_replay { moment.in_replay() } else { moment }
    }

    fn command(&mut self, command: Value) -> Value {
        let codec = self.codecs.get(self.id.module()).unwrap();
        let bytes = codec.command(command.to_string().as_bytes(), Integers::Exact).unwrap();
        let state = self.state.as_deref().map(|bytes| StoredState { version: 1, form: 0, bytes });
        let module = self.registry.module(self.id.module()).unwrap();
        let handled = module
            .command(
                Inputs::without_rows(&self.id, self.moment(), &context()),
                state,
                (1, &bytes),
                &crate::Caller::Program,
            )
            .unwrap();
        self.schedule = self.schedule.after_command(handled.on_tick, self.now / 1_000);
        self.put(handled.next);
        serde_json::from_str(codec.reply(&handled.reply).unwrap().unwrap().get()).unwrap()
    }

    fn put(&mut self, next: StateChange<Vec<u8>>) {
        match next {
            StateChange::Keep | StateChange::Refuse => {}
            StateChange::Set(state) | StateChange::SetAndRefuse(state) => self.state = Some(state),
            StateChange::Remove | StateChange::Erase => self.state = None,
        }
    }

    /// Runs a query. Returns "no agent" if the agent does not exist.
    fn query(&self, query: Value) -> Value {
        let Some(bytes) = &self.state else { return json!("no agent") };
        let codec = self.codecs.get(self.id.module()).unwrap();
        let query = codec.query(query.to_string().as_bytes(), Integers::Exact).unwrap();
        let module = self.registry.module(self.id.module()).unwrap();
        let answer = module
            .query(
                Inputs::without_rows(&self.id, self.moment(), &context()),
                StoredState { version: 1, form: 0, bytes },
                (module.query_version(), &query),
                &crate::Caller::Program,
            )
            .unwrap();
        serde_json::from_str(codec.answer(&answer).unwrap().unwrap().get()).unwrap()
    }

    fn pass_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += 1_000;
            if self.schedule.due().is_some_and(|due| due <= self.now / 1_000) {
                self.fire();
            }
        }
    }

    fn fire(&mut self) {
        if matches!(self.schedule, Schedule::Deactivate { .. }) {
            self.state = None;
            self.schedule = Schedule::Idle;
            return;
        }
        let module = self.registry.module(self.id.module()).unwrap();
        let bytes = self.state.as_deref().unwrap();
        let handled = module
            .timeout(
                Inputs::without_rows(&self.id, self.moment(), &context()),
                StoredState { version: 1, form: 0, bytes },
            )
            .unwrap();
        self.schedule = Schedule::after_timeout(handled.on_tick, self.now / 1_000);
        self.put(handled.next);
    }

    fn converse(&mut self, lines: &[(&str, Value, Value)]) {
        for (what, given, expected) in lines {
            let answer = match *what {
                "command" => self.command(given.clone()),
                "query" => self.query(given.clone()),
                _ => {
                    self.pass_seconds(given.as_u64().unwrap());
                    Value::Null
                }
            };
            assert_eq!(&answer, expected, "{what} {given}");
        }
    }
}

fn context() -> rafted_value::Context<'static> {
    rafted_value::Context::new(LogTime::default(), 0, None)
}

#[test]
fn a_counter_adds() {
    Harness::new::<Counter>().converse(&[
        ("query", json!("get"), json!("no agent")),
        ("command", json!({"add": 1}), json!(1)),
        ("command", json!({"add": -5}), json!(-4)),
        ("query", json!("get"), json!(-4)),
        ("command", json!({"add": i64::MIN + 4}), json!(i64::MIN)),
    ]);
}

#[test]
fn a_counter_rejects_an_overflow_except_in_an_old_log() {
    for (bound, step) in [(i64::MAX, 1), (i64::MIN, -1)] {
        let agents = dist_agent_core::testing::TestAgents::new().with::<Counter>();
        let counter = agents.agent::<Counter>("q", "k");
        assert_eq!(counter.command(CounterCommand::Add(bound - step)), Ok(bound - step));
        let error = counter.command(CounterCommand::Add(2 * step)).unwrap_err();
        assert!(error.code() == dist_agent_api::Code::InvalidRequest && error.to_string().contains("larger units"));
        assert_eq!(counter.command(CounterCommand::Add(step)), Ok(bound));

        let mut old_log = Harness { is_replay: true, ..Harness::new::<Counter>() };
        assert_eq!([bound, step].map(|number| old_log.command(json!({"add": number}))), [bound; 2]);
    }
}

#[test]
fn a_register_sets_compares_and_clears() {
    Harness::new::<Register>().converse(&[
        ("command", json!({"cas": [1, 2]}), json!(false)),
        ("query", json!("get"), json!("no agent")),
        ("command", json!({"cas": [null, {"a": 1, "b": 2}]}), json!(true)),
        ("command", json!({"cas": [{"b": 2, "a": 1.0}, "x"]}), json!(true)),
        ("command", json!({"set": [1, null]}), json!("x")),
        ("query", json!("get"), json!([1, null])),
        ("command", json!("clear"), json!(null)),
        ("query", json!("get"), json!("no agent")),
        ("command", json!({"set": null}), json!(null)),
        ("query", json!("get"), json!(null)),
    ]);
}

#[test]
fn a_log_keeps_the_order() {
    Harness::new::<Log>().converse(&[
        ("command", json!({"append": "a"}), json!(1)),
        ("command", json!({"append": {"b": []}}), json!(2)),
        ("query", json!({"from": 0}), json!(["a", {"b": []}])),
        ("query", json!({"from": 1}), json!([{"b": []}])),
        ("query", json!({"from": 2}), json!([])),
        ("query", json!({"from": u64::MAX}), json!([])),
    ]);
}

#[test]
fn a_lease_is_held_by_one_until_it_expires() {
    Harness::new::<Lease>().converse(&[
        ("command", json!({"release": {"owner": "ann"}}), json!(false)),
        ("query", json!("owner"), json!("no agent")),
        ("command", json!({"acquire": {"owner": "ann", "ticks": 3}}), json!(true)),
        ("command", json!({"acquire": {"owner": "bob", "ticks": 3}}), json!(false)),
        ("pass", json!(2), json!(null)),
        ("query", json!("owner"), json!("ann")),
        ("command", json!({"acquire": {"owner": "ann", "ticks": 3}}), json!(true)),
        ("pass", json!(2), json!(null)),
        ("query", json!("owner"), json!("ann")),
        ("command", json!({"release": {"owner": "bob"}}), json!(false)),
        ("pass", json!(1), json!(null)),
        ("query", json!("owner"), json!(null)),
        ("command", json!({"acquire": {"owner": "bob", "ticks": 9}}), json!(true)),
        ("command", json!({"release": {"owner": "bob"}}), json!(true)),
        ("query", json!("owner"), json!(null)),
        ("pass", json!(FREE_LEASE_TICKS), json!(null)),
        ("query", json!("owner"), json!("no agent")),
    ]);
}

#[test]
fn a_timer_fires_its_notes_in_order_of_due_time() {
    Harness::new::<Timer>().converse(&[
        ("command", json!({"after": {"ticks": 5, "note": "late"}}), json!(null)),
        ("pass", json!(1), json!(null)),
        ("command", json!({"after": {"ticks": 2, "note": "soon"}}), json!(null)),
        ("command", json!({"after": {"ticks": 4, "note": ["late", 2]}}), json!(null)),
        ("query", json!("fired"), json!([])),
        ("pass", json!(2), json!(null)),
        ("query", json!("fired"), json!(["soon"])),
        ("pass", json!(2), json!(null)),
        ("query", json!("fired"), json!(["soon", "late", ["late", 2]])),
        ("pass", json!(9), json!(null)),
        ("query", json!("fired"), json!(["soon", "late", ["late", 2]])),
    ]);
}

#[test]
fn agents_that_a_release_has_stored_answer_as_they_did() {
    /// Returns the agent's named timer `daily`, as it is stored.
    fn check<A: HttpAgent>(query: Value, expected: Value) -> Option<Vec<u8>> {
        let harness = Harness::new::<A>();
        let hex =
            include_str!("fourth_forms.txt").lines().find_map(|line| line.strip_prefix(A::MODULE)).unwrap().trim();
        let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
        let (cell, key) = (AgentCell::from_saved(&Vec::from_iter(bytes)).unwrap(), harness.id.as_stored());
        let (mut table, empty) = (rafted_value::Table::default(), context());
        let mut rows = cell.rows.restored(&empty.with_table(&table, 1), key).unwrap();
        rows.write_to(&mut table, key);
        let context = &empty.with_table(&table, 1);
        let inputs = Inputs { id: &harness.id, moment: harness.moment(), context, rows: Some(&rows) };
        let state = StoredState { version: cell.version, form: cell.form, bytes: cell.state.as_ref().unwrap() };
        let (module, codec) = (harness.registry.module(A::MODULE).unwrap(), harness.codecs.get(A::MODULE).unwrap());
        let query = codec.query(query.to_string().as_bytes(), Integers::Exact).unwrap();
        let answer = module.query(inputs, state, (module.query_version(), &query), &crate::Caller::Program).unwrap();
        let answer: Value = serde_json::from_str(codec.answer(&answer).unwrap().unwrap().get()).unwrap();
        assert_eq!(answer, expected, "{}", A::MODULE);
        rows.open(context, key, "#timers").get(b"ndaily").map(|row| row.to_vec())
    }
    check::<Counter>(json!("get"), json!(5));
    check::<Register>(json!("get"), json!({"a": [1, null]}));
    check::<Log>(json!({"from": 0}), json!(["first"]));
    check::<Lease>(json!("owner"), json!("ann"));
    check::<Topic>(json!("count"), json!(1));
    check::<SinkTimer>(json!("fired"), json!(["soon"]));
    check::<JsonList>(
        json!({"oldest": {}}),
        json!({"items": [{"number": 1, "value": {"a": [1.5, null]}}], "next": null}),
    );
    let limit = json!({"units": 9});
    let usage = json!({"limit": limit, "used": 2, "held": 0, "added": 0, "left": 7, "resets_at_ms": null});
    check::<dist_agent_core::budget::Budget>(json!("usage"), json!({"usage": {"tokens": usage}}));
    let fired = json!([[0, {"name": "past", "at_ms": 1_798_705_054_001_u64, "note": "fired"}]]);
    check::<super::Schedule>(json!({"fired": {}}), fired);
    let timer = check::<super::Schedule>(json!("pending"), json!([{"name": "daily", "at_ms": 4_000_000_000_000_u64}]));
    let fire = json!({"fire": {"name": "daily", "sink": "mail", "note": {"n": 1}}}).to_string();
    let codecs = Harness::new::<super::Schedule>().codecs;
    let fire = codecs.get("schedule").unwrap().command(fire.as_bytes(), Integers::Exact).unwrap();
    let fire = Harness::new::<super::Schedule>().registry.module("schedule").unwrap().downgrade(2, 1, &fire).unwrap();
    assert!(timer.unwrap().starts_with(&fire), "the timer's command must keep its encoding");
}

#[test]
fn json_that_is_no_command_of_the_module_is_refused_with_a_message() {
    let mut codecs = Codecs::default();
    codecs.insert::<Counter>();
    codecs.insert::<Lease>();
    codecs.insert::<Timer>();
    let wrong = [
        ("counter", r#"{"sub": 1}"#),
        ("counter", r#"{"add": "1"}"#),
        ("counter", r#"{"add": 1, "add2": 2}"#),
        ("counter", r#"{"add": 9223372036854775808}"#),
        ("counter", r#"{"add": 1"#),
        ("counter", "{\"add\": 1}x"),
        ("counter", ""),
        ("lease", r#"{"acquire": {"owner": "ann"}}"#),
        ("lease", r#"{"acquire": {"owner": "ann", "ticks": -1}}"#),
        ("lease", r#"{"acquire": {"owner": "ann", "ticks": 1, "more": 2}}"#),
        ("timer", r#"{"after": {"ticks": 1}}"#),
    ];
    for (module, text) in wrong {
        let error = codecs.get(module).unwrap().command(text.as_bytes(), Integers::Exact).unwrap_err();
        assert!(!error.to_string().is_empty(), "{module} {text}");
    }
}

#[test]
fn a_command_with_many_small_objects_takes_less_memory_than_one_tree() {
    const OBJECTS: usize = 2_000;
    const TREE_BYTES_PER_OBJECT: usize = 600;
    let mut codecs = Codecs::default();
    codecs.insert::<JsonList>();
    codecs.insert::<super::Schedule>();
    let value = Value::Array(vec![json!({"x": 1}); OBJECTS]);
    let (append, set) = (json!({"append": {"value": value}}), json!({"set": {"name": "a", "note": value}}));
    for (module, command) in [("list", append), ("schedule", set)] {
        let (codec, text) = (codecs.get(module).unwrap(), command.to_string());
        let counted = allocation_counter::measure(|| drop(codec.command(text.as_bytes(), Integers::Exact).unwrap()));
        assert!(counted.bytes_max < (OBJECTS * TREE_BYTES_PER_OBJECT) as u64, "{module}: {counted:?}");
    }
}

#[test]
fn descriptions_name_every_request() {
    use dist_agent_json::{command_names::variants, methods::rows};

    fn check<A: HttpAgent>() {
        let described = Vec::from_iter(rows(A::METHODS_DESCRIBED.unwrap()).into_iter().map(|row| row.name));
        assert_eq!(described, [variants::<A::Command>(), variants::<A::Query>()].concat(), "{}", A::MODULE);
    }
    check::<Counter>();
    check::<Register>();
    check::<Log>();
    check::<Lease>();
    check::<SinkTimer>();
    check::<Topic>();
    check::<dist_agent_core::budget::Budget>();
}

#[test]
fn a_page_of_a_list_fits_into_a_query_of_all_agents() {
    let agents = crate::testing::TestAgents::new().with::<JsonList>();
    let list = agents.get::<JsonList>("q", "l");
    for length in [500_000, 600_000] {
        let value: FlatJson = serde_json::from_value(json!("x".repeat(length))).unwrap();
        list.append(value, None).unwrap();
    }
    for (after, expected) in [(None, json!([0, 0])), (Some(0_u64), json!([1, null]))] {
        let page = json!(list.oldest(after, None).unwrap());
        assert_eq!(json!([page["items"][0]["number"], page["next"]]), expected);
    }
}

#[test]
fn a_schedule_with_many_timers_lists_the_earliest() {
    let agents = crate::testing::TestAgents::new().with::<super::Schedule>();
    let schedule = agents.get::<super::Schedule>("q", "s");
    for number in (1..=1_001).rev() {
        schedule
            .set(number.to_string(), Some(number), None, None, None, FlatJson::default(), false, None, None)
            .unwrap()
            .unwrap();
    }
    let listed = json!(schedule.pending().unwrap());
    assert_eq!(json!([listed[0]["name"], listed[999]["name"], listed[1_000]]), json!(["1", "1000", null]));
}

#[test]
fn generate_the_table_of_versions() {
    fn row<A: crate::Agent>() -> [String; 2] {
        [format!("`{}`", A::MODULE), A::VERSION.to_string()]
    }
    let first = [row::<Counter>(), row::<Register>(), row::<Log>(), row::<Lease>(), row::<SinkTimer>()];
    let later = [row::<JsonList>(), row::<super::Schedule>(), row::<Topic>(), row::<crate::budget::Budget>()];
    testkit::generated_table(
        "rafted-value/FORMATS.md",
        "modules",
        ["module", "version"],
        first.into_iter().chain(later),
    );
}
