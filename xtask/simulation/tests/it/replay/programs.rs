//! The code that the scripted logs call. Replicas run it during a replay, so its results must never change.

use dist_agent::state_machine::registry::Registry;
use dist_agent::{Agent, AgentId, Effect, OnTick, Outcome, Tells};
use raft_kv::{KeyedValue, Rows};
use rafted_value::Context;

pub fn register(registry: &mut Registry) {
    registry.register::<Probe>().unwrap();
    registry.register::<planner::Planner>().unwrap();
}

rafted_value::messages! {
    /// An agent that implements the trait itself.
    #[derive(Default)]
    pub struct Probe { text: String }

    pub enum ProbeCommand {
        Keep,
        /// Sets a state of this size.
        Grow(u64),
        Refuse,
        /// Sends a message of this size to the listeners.
        Tell(u64),
        /// Makes this many deliveries.
        Deliver(u64),
        CallIfExists,
        Erase,
        /// Sets a timeout, which fails.
        Wake,
    }

    /// A keyed value of a user.
    #[derive(Default)]
    pub struct Folder { size: usize, pub rows: Rows }

    pub enum Edit {
        SetSize(u64),
        AddRow,
        SetRows(Rows),
    }
}

impl Agent for Probe {
    const MODULE: &'static str = "probe";
    type Command = ProbeCommand;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, state: Option<&Self>, command: ProbeCommand) -> Outcome<Self, ()> {
        let (stored, text) = (Outcome::set(state.cloned().unwrap_or_default(), ()), |bytes| "x".repeat(bytes as usize));
        match command {
            ProbeCommand::Keep => Outcome::keep(()),
            ProbeCommand::Grow(bytes) => Outcome::set(Self { text: text(bytes) }, ()),
            ProbeCommand::Refuse => Outcome::refuse(()),
            ProbeCommand::Tell(bytes) => stored.tell(text(bytes)),
            ProbeCommand::Deliver(count) => (0..count).fold(stored, |all, _| all.effect(Effect::deliver("sink", "x"))),
            ProbeCommand::CallIfExists => {
                stored.effect(Effect::command::<Self>("acme", "other", &ProbeCommand::Keep).if_exists())
            }
            ProbeCommand::Erase => Outcome::erase(()),
            ProbeCommand::Wake => stored.on_tick(OnTick::Timeout { ticks: 1 }),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        // A sink must have a name.
        Outcome::keep(()).effect(Effect::deliver("", "x"))
    }
}

impl Tells for Probe {
    type Message = String;
}

#[dist_agent::agent("planner")]
pub mod planner {
    use dist_agent::{Context, List};

    #[derive(Default)]
    pub struct Planner {
        count: u64,
        items: List<u64>,
    }

    impl Planner {
        #[internal]
        pub fn count(&mut self) {
            self.count += 1;
        }

        pub fn push(&mut self) {
            self.items.push(self.count);
        }

        pub fn on_first_sundays(&mut self, cx: &mut Context<Self>) {
            cx.timer("count").cron("0 0 1-7 * */7", "UTC").count();
        }

        pub fn forget_past(&mut self, cx: &mut Context<Self>) {
            cx.forget();
        }
    }
}

impl KeyedValue for Folder {
    const RUNS_ON_LEADER: bool = false;
    const NAME: &'static str = "folder";
    const VERSION: u32 = 2;
    type Command = Edit;
    type Reply = u64;
    type Query = ();
    type Answer = ();

    fn rows(&self) -> Option<&Rows> {
        Some(&self.rows)
    }

    fn rows_mut(&mut self) -> Option<&mut Rows> {
        Some(&mut self.rows)
    }

    fn command_in(context: &Context<'_>, current: Option<&Self>, key: &str, edit: Edit) -> raft_kv::Outcome<Self, u64> {
        let mut next = current.cloned().unwrap_or_default();
        match edit {
            Edit::SetSize(size) => next.size = size as usize,
            Edit::AddRow => {
                let mut mails = next.rows.open(context, key, "mails");
                mails.put(&[1], &[1]).unwrap();
                next.rows.store(context, "mails", mails).unwrap();
            }
            Edit::SetRows(rows) => next.rows = rows,
        }
        let size = next.size as u64;
        raft_kv::Outcome::set(next, size)
    }

    fn query(&self, _: &str, (): ()) {}
}
