//! Tests how effects (an agent's outgoing messages) are finished. A node *claims* an effect while it passes the effect
//! to a *sink* (an external system), and the sink may *answer* with a command. Also tests which data is kept after an
//! agent has ended.

use dist_agent_api::Role;
use raft_kv::KeyedValue as _;
use rafted_value::{LogTime, encode_to_vec};

use super::*;
use crate::agent::effects::Effect;
use crate::agent::listeners::Tells;
use crate::agent::{self, Agent};
use crate::caller::Caller;
use crate::forms::CELL;
use crate::id::AgentId;
use crate::released::command::AgentCommand;
use crate::state_machine::registry::Registry;
use crate::stored::command::{Call, Command};
use crate::stored::message::{Process, SlotGrant, UserCommand};

const KEY: &str = "acme/cart/ann";
const DAY: u64 = 86_400_000;

rafted_value::messages! {
    pub struct Cart { items: u8 }
    pub enum CartCommand { Add, Look, CheckOut, SayBye }
}

impl Tells for Cart {
    type Message = String;
}

impl Agent for Cart {
    const MODULE: &'static str = "cart";
    type Command = CartCommand;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, state: Option<&Self>, command: CartCommand) -> agent::Outcome<Self, ()> {
        match command {
            CartCommand::Add => agent::Outcome::set(Self { items: state.map_or(0, |cart| cart.items) + 1 }, ()),
            CartCommand::Look => agent::Outcome::keep(()),
            CartCommand::CheckOut => agent::Outcome::remove(()).effect(Effect::deliver("stock", "tea")),
            CartCommand::SayBye => agent::Outcome::remove(()).tell("bye".to_owned()),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}
}

/// One key of a shard. `version` is the version of `AgentCell` that the log entries have.
struct Key {
    registry: Registry,
    version: u32,
    now: u64,
    cell: Option<AgentCell>,
}

impl Key {
    fn new(version: u32) -> Self {
        let mut registry = Registry::new();
        registry.register::<Cart>().unwrap();
        Self { registry, version, now: 1_000, cell: None }
    }

    fn step<R>(&mut self, run: impl FnOnce(&Context<'_>, Option<&AgentCell>) -> Outcome<AgentCell, R>) -> R {
        self.now += 1;
        let context = Context::new(LogTime::from_millis(self.now), self.now, Some(&self.registry));
        let Outcome { next, reply, .. } = run(&context.with_version(self.version), self.cell.as_ref());
        match next {
            Next::Keep => {}
            Next::Set(cell) => self.cell = Some(cell),
            Next::Remove => self.cell = None,
        }
        reply
    }

    fn apply(&mut self, command: AgentCommand) -> AgentReply {
        self.step(|context, cell| AgentCell::command_in(context, cell, KEY, command))
    }

    fn run(&mut self, command: CartCommand, answers: Option<EffectId>) -> AgentReply {
        self.apply(Command::Call(Call { answers, ..Call::new(Caller::Sink("stock".into()), user(&command)) }).into())
    }

    /// Lets time pass, and returns whether the cell still exists.
    fn is_kept_after(&mut self, millis: u64) -> bool {
        self.now += millis;
        self.step(|context, cell| AgentCell::timeout(context, cell.unwrap(), KEY));
        self.cell.is_some()
    }

    fn check_out(&mut self) -> EffectId {
        self.run(CartCommand::CheckOut, None);
        let outbox = self.cell.as_ref().unwrap().outbox.as_ref().unwrap();
        EffectId { epoch: outbox.epoch, serial: outbox.waiting[0].serial }
    }

    fn fail(&mut self, EffectId { epoch, serial }: EffectId) {
        self.apply(AgentCommand::Settle { epoch, done: Vec::new(), dead: vec![(serial, "no tea".into())] });
    }
}

fn user(command: &CartCommand) -> UserCommand {
    let (grant, command) = (Some(SlotGrant { reservation: 1, use_by: u64::MAX }), encode_to_vec(command).unwrap());
    UserCommand { incarnation: 1, version: 1, tick_millis: 1_000, grant, origin: None, command }
}

#[test]
fn the_dead_letters_of_an_ended_agent_expire_only_in_the_logs_of_earlier_releases() {
    let [first, mut third, mut upgraded, mut new] = [CELL.at(1), 4, 4, AgentCell::VERSION].map(|version| {
        let mut key = Key::new(version);
        let effect = key.check_out();
        key.fail(effect);
        key.run(CartCommand::Look, None);
        key
    });
    assert_eq!(first.cell, None);
    assert!(third.is_kept_after(7 * DAY - 1_000) && !third.is_kept_after(3_000));
    upgraded.version = AgentCell::VERSION;
    assert!(upgraded.is_kept_after(8 * DAY) && new.is_kept_after(400 * DAY));
    assert_eq!(upgraded.cell.unwrap().deadline(), None);
}

#[test]
fn an_ended_agent_keeps_its_messages_for_a_minute_and_its_successor_does_not_inherit_that_timer() {
    let mut key = Key::new(AgentCell::VERSION);
    key.run(CartCommand::SayBye, None);
    assert!(key.is_kept_after(59_000) && !key.is_kept_after(3_000));
    key.run(CartCommand::SayBye, None);
    key.run(CartCommand::Add, None);
    assert!(key.is_kept_after(DAY));
    let effect = key.check_out();
    key.apply(AgentCommand::Settle { epoch: effect.epoch, done: vec![effect.serial], dead: Vec::new() });
    assert_eq!(key.cell, None, "the cell is removed once its messages are a minute old");
}

#[test]
fn an_answer_runs_only_while_its_effect_waits() {
    let too_late = AgentReply::Refused(Refusal::TooLate);
    for (answer, is_kept) in [(CartCommand::Add, true), (CartCommand::Look, false)] {
        let mut key = Key::new(AgentCell::VERSION);
        let effect = key.check_out();
        assert_eq!(key.run(answer.clone(), Some(EffectId { serial: 2, ..effect })), too_late);
        assert!(matches!(key.run(answer.clone(), Some(effect)), AgentReply::Ran { .. }));
        assert_eq!(key.cell.as_ref().map(|cell| cell.outbox.is_none()), is_kept.then_some(true));
        assert_eq!(key.run(answer.clone(), Some(effect)), too_late);
        assert_eq!(key.check_out().serial, effect.serial);
        assert_eq!(key.run(answer, Some(effect)), too_late, "the new effect has another epoch");
    }
}

#[test]
fn an_answer_to_an_agent_of_a_deleted_quota_only_removes_its_effect() {
    let mut key = Key::new(AgentCell::VERSION);
    let (answers, command) = (Some(key.check_out()), UserCommand { incarnation: 2, ..user(&CartCommand::Add) });
    let reply = key.apply(Command::Call(Call { answers, ..Call::new(Caller::Sink("stock".into()), command) }).into());
    assert_eq!((reply, key.cell), (AgentReply::Refused(Refusal::TooLate), None));
}

#[test]
fn a_claim_holds_until_it_is_released_expires_or_is_taken_from_a_dead_process() {
    let mut key = Key::new(AgentCell::VERSION);
    let effect = key.check_out();
    let claim = |key: &mut Key, instance, millis, replaces: Option<u64>| {
        let process = |instance| Process { node: "n1".into(), instance };
        let request = ClaimRequest { effect, process: process(instance), millis, replaces: replaces.map(process) };
        key.apply(AgentCommand::Claim(Box::new(request))) == AgentReply::Claimed(true)
    };
    assert!(claim(&mut key, 1, 500, None) && claim(&mut key, 1, 500, None));
    assert!(!claim(&mut key, 2, 500, None) && !claim(&mut key, 2, 0, None) && !claim(&mut key, 2, 500, Some(3)));
    assert!(claim(&mut key, 2, 500, Some(1)) && !claim(&mut key, 1, 500, None));
    assert!(claim(&mut key, 2, 0, None) && claim(&mut key, 1, 500, None));
    key.now += 500;
    assert!(claim(&mut key, 3, 500, None));
    key.fail(effect);
    assert!(key.cell.as_ref().unwrap().extras.is_none() && !claim(&mut key, 3, 500, None));
}

#[test]
fn each_caller_survives_its_encoding() {
    let client = |name: Option<&str>, role| Caller::Client { name: name.map(str::to_owned), role };
    let clients = [client(Some("ann"), Role::Read), client(Some("bob"), Role::Write), client(None, Role::Admin)];
    let others = [
        Caller::Agent(AgentId::from_stored(KEY).unwrap()),
        Caller::Sink("s".into()),
        Caller::User { subject: "ann".into() },
    ];
    for caller in clients.into_iter().chain(others).chain([Caller::Program, Caller::Unknown]) {
        let command = AgentCommand::from(Command::Call(Call::new(caller.clone(), user(&CartCommand::Add))));
        assert!(matches!(command.into(), Command::Call(call) if call.caller == caller));
    }
}

#[test]
fn an_answer_may_have_effects_while_thousands_of_effects_wait() {
    let mut key = Key::new(CELL.at(4));
    let effect = key.check_out();
    let cell = key.cell.as_mut().unwrap();
    let more = vec![Effect::deliver("stock", "tea").0.unwrap(); 2_000];
    cell.outbox = Outbox::with(cell.outbox.as_deref(), &Context::new(LogTime::default(), 0, None), more, 1).unwrap();
    assert_eq!(key.run(CartCommand::CheckOut, None), AgentReply::Refused(Refusal::TooManyEffects));
    let command = UserCommand { origin: Some(crate::stored::message::Origin::FINAL), ..user(&CartCommand::CheckOut) };
    let call = Call { answers: Some(effect), ..Call::new(Caller::Sink("stock".into()), command) };
    let reply = key.apply(Command::Call(call).into());
    assert!(matches!(reply, AgentReply::Ran { .. }), "{reply:?}");
}

#[test]
fn an_or_else_runs_without_a_reason_that_has_no_room_or_an_outdated_version() {
    let context = Context::new(LogTime::from_millis(DAY), 1, None).with_version(AgentCell::VERSION);
    let command = |version: u32, bytes: usize| VersionedCommand { version, bytes: vec![0; bytes] };
    let mut kind = Effect::command::<Cart>("acme", "bob", &CartCommand::Add).if_exists().0.unwrap();
    kind.follow_ups_mut().unwrap().or_else = Some(command(2, 1));
    let outbox = Outbox::with_up_to(1, None, &context, vec![kind], 1).unwrap().unwrap();
    assert!(outbox.kinds().any(|kind| kind.requires_target()));
    let effect = EffectId { epoch: outbox.epoch, serial: outbox.waiting[0].serial };
    for (completed, bytes) in [(command(2, 9), 9), (command(1, 9), 1), (command(2, 2 << 20), 1)] {
        let next = outbox.with_or_else(&context, KEY, effect, Some(completed)).unwrap();
        assert_eq!(Vec::from_iter(next.kinds().map(|kind| kind.payload().len())), [bytes]);
        assert!(next.with_or_else(&context, KEY, effect, None).is_none());
    }
}

#[test]
fn an_owned_effect_becomes_a_dead_letter_only_while_its_owner_exists() {
    for (exists, is_owner, letters) in [(false, true, 0), (true, false, 0), (true, true, 1)] {
        let mut key = Key::new(AgentCell::VERSION);
        let EffectId { epoch, serial } = key.check_out();
        if exists {
            key.run(CartCommand::Add, None);
        }
        let state = key.cell.as_ref().unwrap().stored().map(|state| state.bytes.to_vec());
        let suffix = if is_owner { state.unwrap_or_default() } else { b"#7".to_vec() };
        let (dead, owner_suffixes) = (vec![(serial, "no tea".to_owned())], vec![(serial, suffix)]);
        let settlement = Settlement { owner_suffixes, ..Settlement::new(epoch, Vec::new(), dead) };
        let reply = key.apply(AgentCommand::SettleOwned(Box::new(settlement)));
        assert!(matches!(&reply, AgentReply::Buried { all: true, buried } if buried.letters == letters), "{reply:?}");
        assert_eq!(key.cell.map(|cell| cell.outbox.is_some()), exists.then_some(is_owner));
    }
}
