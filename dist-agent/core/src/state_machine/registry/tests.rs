//! Tests that modules (agent types) are found by name, and that their handlers can be called with encoded arguments.

use rafted_value::{LogTime, UpgradeError, decode, encode};

use super::*;
use crate::agent::Outcome;
use crate::agent::module::Inputs;
use crate::caller::Caller;
use crate::id::AgentId;
use crate::stored::outcome::{HandlerOutcome, StateChange};
use crate::stored::state::{HandlerError, StoredState, failed};
use crate::stored::timers::Moment;

rafted_value::messages! {
    struct Sum { total: i64 }
    enum SumCommand { Add(i64), Panic, PanicWith(String) }
}

impl Agent for Sum {
    const MODULE: &'static str = "sum";
    type Command = SumCommand;
    type Reply = i64;
    type Query = ();
    type Answer = i64;

    fn handle_command(_: &AgentId, state: Option<&Self>, command: SumCommand) -> Outcome<Self, i64> {
        let total = state.map_or(0, |state| state.total);
        match command {
            SumCommand::Add(n) => Outcome::set(Sum { total: total + n }, total + n),
            SumCommand::Panic => panic!("as asked"),
            SumCommand::PanicWith(text) => panic!("with {text}"),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> i64 {
        self.total
    }
}

rafted_value::messages! { struct Unit; }
impl Agent for Unit {
    const MODULE: &'static str = "a module";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();
    fn handle_command(_: &AgentId, _: Option<&Self>, (): ()) -> Outcome<Self, ()> {
        Outcome::keep(())
    }
    fn handle_query(&self, _: &AgentId, (): ()) {}
}

rafted_value::messages! { struct Wide { total: i64, doubled: u64 } }

/// [`Sum`] in its next version.
impl Agent for Wide {
    const MODULE: &'static str = "sum";
    const VERSION: u32 = 2;
    type Command = i64;
    type Reply = i64;
    type Query = ();
    type Answer = i64;

    fn handle_command(_: &AgentId, state: Option<&Self>, more: i64) -> Outcome<Self, i64> {
        let (total, doubled) = state.map_or((0, 0), |state| (state.total, state.doubled));
        Outcome::set(Self { total: total + more, doubled }, total + more)
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> i64 {
        self.total
    }

    fn upgrade_command(_: u32, bytes: &[u8]) -> Result<i64, UpgradeError> {
        Ok(decode(bytes)?)
    }

    fn upgrade(_: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
        Ok(Self { total: decode::<Sum>(bytes)?.total, doubled: 0 })
    }

    fn downgrade(&self, version: u32) -> Option<Vec<u8>> {
        let older = (version == 1 && self.doubled == 0).then_some(Sum { total: self.total })?;
        encode(&older).ok().map(|bytes| bytes.to_vec())
    }
}

fn context() -> rafted_value::Context<'static> {
    rafted_value::Context::new(LogTime::default(), 0, None)
}

fn moment() -> Moment {
    Moment::new(LogTime::from_millis(1), std::time::Duration::from_secs(1))
}

fn id() -> AgentId {
    AgentId::new("q", "sum", "k").unwrap()
}

fn registry() -> Registry {
    let mut registry = Registry::new();
    registry.register::<Sum>().unwrap();
    registry
}

fn run(command: &SumCommand, state: Option<&[u8]>) -> Result<HandlerOutcome, HandlerError> {
    let state = state.map(|bytes| StoredState { version: 1, form: 0, bytes });
    registry().module("sum").unwrap().command(
        Inputs::without_rows(&id(), moment(), &context()),
        state,
        (1, &encode(command).unwrap()),
        &crate::Caller::Program,
    )
}

#[test]
fn duplicate_and_invalid_module_names_are_refused() {
    let mut registry = registry();
    assert_eq!(registry.register::<Sum>(), Err(RegisterError::Twice { module: "sum" }));
    assert!(matches!(registry.register::<Unit>(), Err(RegisterError::Name(_))));
    assert_eq!(registry.modules().collect::<Vec<_>>(), ["sum"]);
    assert!(registry.module("other").is_none());
}

#[test]
fn commands_and_queries_go_through_bytes() {
    let handled = run(&SumCommand::Add(3), None).unwrap();
    let StateChange::Set(state) = handled.next else { panic!("{handled:?}") };
    assert_eq!(decode::<i64>(&handled.reply).unwrap(), 3);
    let handled = run(&SumCommand::Add(4), Some(&state)).unwrap();
    assert_eq!(decode::<i64>(&handled.reply).unwrap(), 7);
    let registry = registry();
    let stored = StoredState { version: 1, form: 0, bytes: &state };
    let answer = registry
        .module("sum")
        .unwrap()
        .query(
            Inputs::without_rows(&id(), Moment::ZERO, &context()),
            stored,
            (1, &encode(&()).unwrap()),
            &Caller::Program,
        )
        .unwrap();
    assert_eq!(decode::<i64>(&answer).unwrap(), 3);
}

#[test]
fn a_panic_becomes_an_error_with_its_message() {
    for (command, words) in [(SumCommand::Panic, "as asked"), (SumCommand::PanicWith("x".into()), "with x")] {
        let Err(HandlerError::Failed(reason)) = run(&command, None) else { panic!("{command:?}") };
        assert!(reason.contains(words), "{reason}");
    }
}

#[test]
fn an_undecodable_command_or_state_is_an_error() {
    let registry = registry();
    let module = registry.module("sum").unwrap();
    let wrong = module.command(
        Inputs::without_rows(&id(), moment(), &context()),
        None,
        (1, &[0xFF; 3]),
        &crate::Caller::Program,
    );
    assert!(matches!(wrong, Err(HandlerError::Malformed(_))), "{wrong:?}");
    let damaged = run(&SumCommand::Add(1), Some(&[1]));
    assert!(matches!(damaged, Err(HandlerError::OtherFormat(_))), "{damaged:?}");
}

#[test]
fn a_state_is_written_in_the_command_version_but_never_downgraded() {
    let (older, newer) = (encode(&Sum { total: 5 }).unwrap(), encode(&Wide { total: 5, doubled: 0 }).unwrap());
    let doubled = encode(&Wide { total: 5, doubled: 1 }).unwrap();
    let rows = [
        ("an older command creates a state in the older version", None, 1, 1),
        ("an older command does not upgrade an older state", Some((1, &older)), 1, 1),
        ("a newer command upgrades an older state", Some((1, &older)), 2, 2),
        ("an older command does not downgrade a newer state", Some((2, &newer)), 1, 2),
        ("a state that the older version cannot represent stays in the newer version", Some((2, &doubled)), 1, 2),
    ];
    for (what, state, version, written) in rows {
        let stored = state.map(|(version, bytes)| StoredState { version, form: 0, bytes: &bytes[..] });
        let command = encode(&2_i64).unwrap();
        let handled = module_of::<Wide>()
            .command(
                Inputs::without_rows(&id(), moment(), &context()),
                stored,
                (version, &command),
                &crate::Caller::Program,
            )
            .unwrap();
        let StateChange::Set(bytes) = handled.next else { panic!("{what}") };
        assert_eq!(handled.version, written, "{what}");
        let total =
            if written == 1 { decode::<Sum>(&bytes).unwrap().total } else { decode::<Wide>(&bytes).unwrap().total };
        assert_eq!(total, if state.is_some() { 7 } else { 2 }, "{what}");
    }
}

#[test]
fn a_state_of_another_version_asks_for_an_upgrade() {
    let stored = StoredState { version: 9, form: 0, bytes: &[] };
    let registry = registry();
    let result = registry.module("sum").unwrap().timeout(Inputs::without_rows(&id(), moment(), &context()), stored);
    let Err(HandlerError::Unable(reason)) = result else { panic!("{result:?}") };
    assert!(reason.contains("version 9"), "{reason}");
}

#[test]
fn an_agent_without_a_command_handler_compiles_and_its_first_command_names_the_remedy() {
    rafted_value::messages! { struct Unfinished; }
    impl Agent for Unfinished {
        const MODULE: &'static str = "unfinished";
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();
        fn handle_query(&self, _: &AgentId, (): ()) {}
    }
    let result = module_of::<Unfinished>().command(
        Inputs::without_rows(&id(), moment(), &context()),
        None,
        (1, &encode(&()).unwrap()),
        &Caller::Program,
    );
    let reason = "the module \"unfinished\" has no handler for commands: implement Agent::handle_command, \
                  handle_command_at or handle_command_from";
    assert_eq!(result, Err(failed(reason)));
}

rafted_value::messages! { struct Narrow { total: u32 } }

/// [`Sum`] with an unmarked change.
impl Agent for Narrow {
    const MODULE: &'static str = "sum";
    type Command = SumCommand;
    type Reply = i64;
    type Query = ();
    type Answer = i64;

    fn handle_command(_: &AgentId, _: Option<&Self>, _: SumCommand) -> Outcome<Self, i64> {
        Outcome::keep(0)
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> i64 {
        self.total.into()
    }
}

#[test]
fn only_an_unmarked_change_of_a_restored_module_conflicts_with_a_backup() {
    let (saved, [mut narrow, mut wide]) = (registry().saved_types(), [(); 2].map(|()| Registry::new()));
    narrow.register::<Narrow>().unwrap();
    wide.register::<Wide>().unwrap();
    let conflicts = narrow.conflicts_with(&saved, &["sum".into()]);
    assert!(conflicts.len() == 1 && conflicts[0].contains("\"sum\""), "{conflicts:?}");
    for (program, module) in [(&narrow, "other"), (&wide, "sum"), (&registry(), "sum"), (&Registry::new(), "sum")] {
        assert_eq!(program.conflicts_with(&saved, &[module.into()]), [""; 0]);
    }
}
