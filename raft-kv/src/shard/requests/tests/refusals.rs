//! Tests the receipts of refusals, and of clients that are not numbered, through upgrades, erasures and backups.

use std::num::NonZeroU8;
use std::time::Duration;

use rafted_value::{Context, LogTime, Value as _};

use crate::hash::HashRange;
use crate::history::Recorder;
use crate::keyed_value::{KeyedValue, Outcome, Recording, RequestRules};
use crate::shard::{
    Once, Precondition, Refused, RequestCursor, Run, Shard, ShardAnswer, ShardCommand, ShardId, ShardQuery, ShardReply,
    Step, WINDOW,
};

const ERASE: &str = "erase";
const KIND: u8 = 7;

rafted_value::messages! { struct Judge; }

/// Replies with its command, which is a refusal if it begins with `no`.
impl KeyedValue for Judge {
    const NAME: &'static str = "judge";
    type Command = String;
    type Reply = String;
    type Query = ();
    type Answer = ();

    const RECORDING: Option<&'static dyn Recording<Self>> = Some(&Features);
    const REQUESTS: &'static dyn RequestRules<Self> = &Features;

    fn command(_: Option<&Self>, _: &str, _: String) -> Outcome<Self, String> {
        unreachable!("`Recording` runs the commands")
    }

    fn query(&self, _: &str, (): ()) {}
}

struct Features;

impl Recording<Judge> for Features {
    fn command(
        &self,
        _: &Context<'_>,
        _: Option<&Judge>,
        _: &str,
        text: String,
        recorder: &mut Recorder,
    ) -> Outcome<Judge, String> {
        (recorder.erases, recorder.refusal) = (text == ERASE, NonZeroU8::new(KIND).filter(|_| text.starts_with("no")));
        Outcome::remove(text)
    }
}

impl RequestRules<Judge> for Features {
    fn refusal_of_kind(&self, kind: u8) -> Option<String> {
        Some(format!("kind {kind}"))
    }

    fn is_numbered(&self, client: &str) -> bool {
        client.starts_with('_')
    }
}

struct World(Shard<Judge>);

fn context(forms: u32) -> Context<'static> {
    Context::new(LogTime::from_millis(1 << 40), 1, None).with_version(Shard::<Judge>::version_in(forms))
}

impl World {
    fn new() -> Self {
        let (mut shard, id) = (Shard::default(), ShardId { keyspace: 1, shard: 0 });
        shard.command_in(&context(6), ShardCommand::Take(Step::Serve { id, range: HashRange::ALL }));
        Self(shard)
    }

    /// Returns the reply, and whether it was repeated.
    fn send(&mut self, forms: u32, (client, serial): (&str, u64), text: &str) -> Result<(String, bool), Refused> {
        let once = Some(Once { client: client.into(), serial, fingerprint: 1 }.kept_for(Duration::from_secs(600)));
        let run = Run { key: "k".into(), precondition: Precondition::None, once, command: text.to_owned() };
        match self.0.command_in(&context(forms), ShardCommand::Run(run)) {
            ShardReply::Ran(ran) => Ok((ran.reply, ran.repeated)),
            ShardReply::Refused(refused) => Err(refused),
            other => panic!("{other:?}"),
        }
    }

    fn restored(&self) -> Self {
        let answer = self.0.query_in(&context(7), ShardQuery::SavedRequests(Box::new(RequestCursor::START)));
        let (ShardAnswer::SavedRequests(page), mut world) = (answer, Self::new()) else { panic!() };
        world.0.command_in(&context(7), ShardCommand::RestoreRequests(Box::new(page.entries)));
        world
    }
}

#[test]
fn a_refusal_keeps_its_kind_through_an_erasure_and_a_backup() {
    let (mut world, large) = (World::new(), "no".repeat(3_000));
    let cases = |serial: u64| ["no", &large, "yes"][serial as usize % 3];
    let requests = || (0..WINDOW as u64).flat_map(|serial| [("_web", serial), ("web", serial)]);
    for request in requests() {
        assert_eq!(world.send(7, request, cases(request.1)), Ok((cases(request.1).to_owned(), false)));
    }
    for is_erased in [false, true] {
        if is_erased {
            world.send(7, ("=erasure", 0), ERASE).unwrap();
            world.0.command_in(&context(6), ShardCommand::Tick { limit: 1 });
        }
        let mut restored = world.restored();
        for request in requests() {
            let expected = match cases(request.1) {
                "yes" if is_erased => Err(Refused::AlreadyDone),
                small @ ("yes" | "no") if !is_erased => Ok((small.to_owned(), true)),
                _ => Ok((format!("kind {KIND}"), true)),
            };
            let replies = [&mut world, &mut restored].map(|world| world.send(7, request, cases(request.1)));
            assert_eq!(replies, [expected.clone(), expected], "{request:?}");
        }
    }
}

#[test]
fn a_request_of_an_unnumbered_client_runs_once_in_any_order_of_forms() {
    let (mut world, last) = (World::new(), 3 * WINDOW as u64);
    let mut is_repeated = |forms, serial| world.send(forms, ("web", serial), "yes").map(|(_, repeated)| repeated);
    for (serial, [first, second]) in (1..).zip([[6, 6], [6, 7], [7, 6], [7, 7]]) {
        assert_eq!([is_repeated(first, serial), is_repeated(second, serial)], [Ok(false), Ok(true)], "{serial}");
    }
    (6..last).for_each(|serial| assert_eq!(is_repeated(7, serial), Ok(false)));
    assert_eq!([1, 3, 5].map(|serial| is_repeated(7, serial)), [Ok(true), Ok(true), Ok(false)]);
    // An old sender pushes its first request out of the window. The outcome of that request is then unknown.
    (last..last + WINDOW as u64).for_each(|serial| assert_eq!(is_repeated(6, serial), Ok(false)));
    assert_eq!([1, 3].map(|serial| is_repeated(7, serial)), [Err(Refused::SerialTooOld), Ok(true)]);
}
