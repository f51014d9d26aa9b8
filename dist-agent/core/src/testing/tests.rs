//! Checks that agents in `TestAgents` return the same results and errors as in a cluster.

mod races;

use rafted_value::UpgradeError;

use super::*;
use crate::agent::Outcome;
use crate::stored::timers::{Moment, OnTick};

crate::messages! {
    /// Stores a line for each event.
    pub struct Diary { lines: Vec<String> }

    pub enum DiaryCommand {
        Note(String),
        /// Sets a timeout of this many ticks. The timeout's handler adds a line with the time.
        NoteLater(u64),
        /// Sends `count` notes to each of the diaries in `to`.
        Send { to: Vec<String>, count: u64 },
        /// Sends two commands to the diary `bob`. Each makes `bob` send a note of this size to `eve`.
        SendTwice { bytes: u32 },
        SendLong { bytes: u32 },
        /// Sends a note to another diary, which sends one back, and so on.
        Echo { to: String },
        /// Adds a line of this many bytes.
        Fill(u64),
        Tear,
        /// Sets a timeout whose handler panics.
        TearLater,
        /// Deletes the diary after this many ticks without a command.
        EndAfter(u64),
    }
}

const QUOTA: &str = "acme";
const HOUR: Duration = Duration::from_secs(3_600);

impl Diary {
    fn with(&self, line: String) -> Self {
        Self { lines: self.lines.iter().cloned().chain([line]).collect() }
    }
}

impl Agent for Diary {
    const MODULE: &'static str = "diary";
    type Command = DiaryCommand;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn handle_command(id: &AgentId, state: Option<&Self>, command: DiaryCommand) -> Outcome<Self, u64> {
        let diary = state.cloned().unwrap_or(Diary { lines: Vec::new() });
        let set = |diary: Diary| {
            let lines = diary.lines.len() as u64;
            Outcome::set(diary, lines)
        };
        let note = |number| DiaryCommand::Note(format!("{number} from {}", id.key()));
        match command {
            DiaryCommand::Note(line) => set(diary.with(line)),
            DiaryCommand::NoteLater(ticks) => set(diary).on_tick(OnTick::Timeout { ticks }),
            DiaryCommand::Send { to, count } => (0..count)
                .flat_map(|number| to.iter().map(move |to| (number, to)))
                .fold(set(diary), |all, (number, to)| all.effect(Effect::command::<Self>(QUOTA, to, &note(number)))),
            DiaryCommand::SendLong { bytes } => set(diary).effect(Effect::command::<Self>(
                QUOTA,
                "eve",
                &DiaryCommand::Note("x".repeat(bytes as usize)),
            )),
            DiaryCommand::SendTwice { bytes } => {
                let effect = Effect::command::<Self>(QUOTA, "bob", &DiaryCommand::SendLong { bytes });
                set(diary).effect(effect.clone()).effect(effect)
            }
            DiaryCommand::Echo { to } => {
                let echo = DiaryCommand::Echo { to: id.key().to_owned() };
                set(diary).effect(Effect::command::<Self>(QUOTA, &to, &echo))
            }
            DiaryCommand::Fill(bytes) => set(diary.with("x".repeat(bytes as usize))),
            DiaryCommand::Tear => panic!("torn"),
            DiaryCommand::TearLater => set(diary.with("tear".into())).on_tick(OnTick::Timeout { ticks: 1 }),
            DiaryCommand::EndAfter(ticks) => set(diary).on_tick(OnTick::Deactivate { ticks }),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.lines.len() as u64
    }

    fn handle_timeout_at(&self, moment: Moment, id: &AgentId) -> Outcome<Self, ()> {
        assert!(!self.lines.iter().any(|line| line == "tear"), "torn");
        let seconds = moment.log_time().as_millis() / 1_000 % 86_400;
        Outcome::set(self.with(format!("{seconds} s")), ()).effect(Effect::deliver("mail", id.key()))
    }
}

fn diaries() -> TestAgents {
    TestAgents::new().with::<Diary>()
}

fn note(line: &str) -> DiaryCommand {
    DiaryCommand::Note(line.to_owned())
}

#[test]
fn an_agent_exists_from_its_first_state_to_its_end() {
    let agents = diaries();
    let ann = agents.agent::<Diary>(QUOTA, "ann");
    assert_eq!(ann.state(), None);
    let absent = ann.query(());
    assert!(matches!(absent, Err(AgentError::AgentNotFound { .. })), "{absent:?}");
    assert_eq!(ann.command(note("a")), Ok(1));
    assert_eq!(ann.command(DiaryCommand::EndAfter(3_600)), Ok(1));
    agents.pass(HOUR / 2);
    assert_eq!(ann.command(note("b")), Ok(2), "a command counts as activity");
    agents.pass(HOUR - Duration::from_millis(1));
    assert_eq!(ann.query(()), Ok(2));
    agents.pass(Duration::from_millis(1));
    assert_eq!(ann.state(), None);
}

#[test]
fn timeouts_run_when_they_are_due_in_their_order() {
    let agents = diaries();
    let [ann, bob] = ["ann", "bob"].map(|key| agents.agent::<Diary>(QUOTA, key));
    ann.command(DiaryCommand::NoteLater(20)).unwrap();
    bob.command(DiaryCommand::NoteLater(10)).unwrap();
    let began = agents.now();
    agents.pass(HOUR);
    assert_eq!(agents.now(), began.saturating_add(HOUR));
    assert_eq!(ann.state(), Some(Diary { lines: vec!["20 s".into()] }));
    assert_eq!(bob.state(), Some(Diary { lines: vec!["10 s".into()] }));
    assert_eq!(agents.take_effects(), ["bob", "ann"].map(|key| Effect::deliver("mail", key)));
    assert_eq!(agents.take_effects(), []);
}

#[test]
fn ticks_have_the_length_that_they_have_on_the_nodes() {
    let config = AgentsConfig::default().with_tick_interval(Duration::from_secs(60)).unwrap();
    let agents = diaries().config(&config);
    let ann = agents.agent::<Diary>(QUOTA, "ann");
    ann.command(DiaryCommand::NoteLater(2)).unwrap();
    agents.pass(HOUR);
    assert_eq!(ann.state(), Some(Diary { lines: vec!["120 s".into()] }));
}

#[test]
fn a_command_that_fails_changes_nothing() {
    let agents = diaries();
    let ann = agents.agent::<Diary>(QUOTA, "ann");
    ann.command(note("a")).unwrap();
    let before = ann.state();
    let reason = |result| match result {
        Err(AgentError::AgentFailed { reason }) => reason,
        other => panic!("{other:?}"),
    };
    assert!(reason(ann.command(DiaryCommand::Tear)).contains("torn"));
    assert!(reason(ann.command(DiaryCommand::Fill(7 << 20))).contains("bytes, and at most"));
    let to = vec!["bob".to_owned()];
    let full = ann.command(DiaryCommand::Send { to: to.clone(), count: 10_001 });
    assert!(matches!(full, Err(AgentError::AgentFailed { .. })), "{full:?}");
    assert_eq!((ann.state(), agents.agent::<Diary>(QUOTA, "bob").state()), (before, None));
    assert_eq!(ann.command(DiaryCommand::Send { to, count: 256 }), Ok(1));
    assert_eq!(agents.agent::<Diary>(QUOTA, "bob").query(()), Ok(256));
}

#[test]
fn effects_arrive_in_order() {
    let agents = diaries();
    let [ann, bob] = ["ann", "bob"].map(|key| agents.agent::<Diary>(QUOTA, key));
    let to = vec!["ann".to_owned(), "bob".to_owned()];
    ann.command(DiaryCommand::Send { to, count: 3 }).unwrap();
    let notes = Diary { lines: (0..3).map(|number| format!("{number} from ann")).collect() };
    assert_eq!((ann.state(), bob.state()), (Some(notes.clone()), Some(notes)));
}

#[test]
fn an_effect_is_retried_if_its_target_has_too_many_pending_effects() {
    let agents = diaries();
    agents.agent::<Diary>(QUOTA, "ann").command(DiaryCommand::SendTwice { bytes: 600_000 }).unwrap();
    assert_eq!(agents.agent::<Diary>(QUOTA, "eve").query(()), Ok(2));
}

#[test]
#[should_panic(expected = "bytes, and at most 1048576 are allowed")]
fn an_effect_that_is_never_carried_out_fails_the_test() {
    let _ = diaries().agent::<Diary>(QUOTA, "ann").command(DiaryCommand::SendTwice { bytes: 1 << 20 });
}

#[test]
#[should_panic(expected = "a command to acme/diary/bob: it is at the end of a chain of more than 32 effects")]
fn an_endless_chain_of_effects_fails_the_test() {
    let _ = diaries().agent::<Diary>(QUOTA, "ann").command(DiaryCommand::Echo { to: "bob".into() });
}

#[test]
#[should_panic(
    expected = "the timeout of agent acme/diary/ann has failed: the code of agent acme/diary/ann panicked: torn"
)]
fn a_timeout_that_panics_fails_the_test() {
    let agents = diaries();
    agents.agent::<Diary>(QUOTA, "ann").command(DiaryCommand::TearLater).unwrap();
    agents.pass(HOUR);
}

#[test]
#[should_panic(
    expected = "the module \"diary\" is not in this test: add .with::<dist_agent_core::testing::tests::Diary>()"
)]
fn a_forgotten_module_is_named() {
    TestAgents::new().agent::<Diary>(QUOTA, "ann");
}

crate::messages! {
    /// Version 2 of `Diary`.
    pub struct Log { lines: Vec<(u64, String)> }
    pub struct Line { number: u64, text: String }

    /// An agent that sends notes to a diary. It encodes them as commands of the diary's version 1.
    pub struct Pen;
}

impl Agent for Log {
    const MODULE: &'static str = "diary";
    const VERSION: u32 = 2;
    type Command = Line;
    type Reply = u64;
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, state: Option<&Self>, line: Line) -> Outcome<Self, u64> {
        let mut lines = state.map(|log| log.lines.clone()).unwrap_or_default();
        lines.push((line.number, line.text));
        let count = lines.len() as u64;
        Outcome::set(Self { lines }, count)
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}

    fn upgrade(_: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
        Ok(Self { lines: decode::<Diary>(bytes)?.lines.into_iter().map(|text| (1, text)).collect() })
    }

    fn upgrade_command(version: u32, bytes: &[u8]) -> Result<Line, UpgradeError> {
        match decode(bytes)? {
            DiaryCommand::Note(text) => Ok(Line { number: 1, text }),
            _ => Err(UpgradeError::UnknownVersion { found: version, known: Self::VERSION }),
        }
    }
}

impl Agent for Pen {
    const MODULE: &'static str = "pen";
    type Command = String;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, _: Option<&Self>, line: String) -> Outcome<Self, ()> {
        Outcome::keep(()).effect(Effect::command::<Diary>(QUOTA, "ann", &note(&line)))
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}
}

#[test]
fn after_an_upgrade_states_and_commands_of_the_former_version_are_read() {
    let agents = diaries().with::<Pen>();
    let former = agents.agent::<Diary>(QUOTA, "ann");
    former.command(note("a")).unwrap();
    agents.upgrade::<Log>();
    let ann = agents.agent::<Log>(QUOTA, "ann");
    assert_eq!(ann.state(), Some(Log { lines: vec![(1, "a".into())] }));
    assert_eq!(ann.command(Line { number: 2, text: "b".into() }), Ok(2));
    assert_eq!(former.command(note("c")), Ok(3), "a caller that was not upgraded can still send commands");
    agents.agent::<Pen>(QUOTA, "p").command("d".into()).unwrap();
    let lines = [(1, "a"), (2, "b"), (1, "c"), (1, "d")].map(|(number, text)| (number, text.to_owned()));
    assert_eq!(ann.state(), Some(Log { lines: lines.into() }));
    let unknown = former.command(DiaryCommand::Tear);
    assert!(matches!(unknown, Err(AgentError::NotHappened { .. })), "{unknown:?}");
}

#[test]
#[should_panic(expected = "the state of agent acme/diary/ann cannot be read")]
fn an_upgrade_that_does_not_read_a_state_fails_the_test() {
    let agents = TestAgents::new().with::<Log>();
    agents.agent::<Log>(QUOTA, "ann").command(Line { number: 1, text: "a".into() }).unwrap();
    agents.upgrade::<Diary>();
}

#[test]
fn effects_that_leave_the_test_can_be_read() {
    let agents = TestAgents::new().with::<Pen>();
    agents.agent::<Pen>(QUOTA, "p").command("a".into()).unwrap();
    let sent = agents.take_effects();
    assert_eq!(sent, [Effect::command::<Diary>(QUOTA, "ann", &note("a"))]);
    let id = AgentId::new(QUOTA, "diary", "ann").unwrap();
    assert_eq!(sent[0].as_command::<Diary>(), Some((id, note("a"))));
    assert_eq!((sent[0].as_command::<Log>(), sent[0].as_command::<Pen>(), sent[0].as_delivery()), (None, None, None));
    let mail = Effect::deliver("mail", "hi");
    assert_eq!((mail.as_delivery(), mail.as_command::<Pen>()), (Some(("mail", &b"hi"[..])), None));
    assert_eq!(format!("{mail:?}"), "a delivery to mail: \"hi\"");
}
