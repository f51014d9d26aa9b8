//! Tests of the dispatcher with in-memory groups. Each test decides which faults the groups have, and when keys move
//! between shards.

use std::collections::{BTreeMap, VecDeque};

use checked_locks::Mutex as StdMutex;
use rafted_value::{Context, Forms, decode, encode};
use tokio::time::sleep;

use super::*;
use crate::hash::HashRange;
use crate::keyed_value::{KeyedValue, OlderForm, OlderForms, Outcome};
use crate::keyspaces::move_state::{CopyAction, next_copy};
use crate::kv::keyspace::{Keyspace, Page};
use crate::policy::Policy;
use crate::request::IdempotencyKey;
use crate::shard::{
    Frozen, Shard, ShardAnswer, ShardCommand, ShardId, ShardQuery, ShardReply, Step, StepTaken, Transfer,
};

rafted_value::messages! {
    /// Counts the commands that have run on a key.
    pub struct Count { runs: u64 }

    /// The previous version of the value, with a different stored format.
    pub struct ShortCount { runs: u32 }
}

impl OlderForm<Count> for ShortCount {
    type Command = ();

    fn upgrade(self) -> Count {
        Count { runs: self.runs.into() }
    }

    fn upgrade_command((): ()) {}

    fn downgrade_command((): &()) -> Option<()> {
        Some(())
    }
}

impl KeyedValue for Count {
    const NAME: &'static str = "count";
    const VERSION: u32 = 2;
    type Command = ();
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command(current: Option<&Self>, _: &str, (): ()) -> Outcome<Self, u64> {
        let runs = current.map_or(0, |count| count.runs) + 1;
        Outcome::set(Self { runs }, runs)
    }

    fn query(&self, _: &str, (): ()) -> u64 {
        self.runs
    }

    fn older<F: OlderForms<Self>>(version: u32, forms: F) -> F::Found {
        if version == 1 { forms.form::<ShortCount>() } else { forms.unknown() }
    }

    fn account(key: &str) -> Option<&str> {
        key.split_once('/').map(|(account, _)| account)
    }
}

mod deadlines;
mod removal;

/// A fault that hits a command at a shard.
#[derive(Debug, Clone, Copy)]
enum Fault {
    NotHappened,
    /// The command ran, and its reply was lost.
    RanUnknown,
    /// The command was lost before it reached the shard.
    LostUnknown,
    /// One member of the group runs an older program, which can read command formats only up to this version.
    Reads(u32),
    Failed,
}

#[derive(Default)]
struct State {
    keyspaces: Keyspaces,
    shards: BTreeMap<String, Shard<Count>>,
    /// The replies that groups remember, by group and by command id (a session and a serial number). Each attempt to
    /// send a command has a number. If a shard refuses an attempt without running the command, it stores the attempt's
    /// number with the reply. If that attempt or an earlier one arrives again, it gets the stored reply. An attempt
    /// with a higher number runs the command.
    replies: BTreeMap<(String, Vec<u8>), (Bytes, Option<u32>)>,
    /// The faults of the next commands, one for each.
    faults: VecDeque<Fault>,
    /// The log time (a group's own clock) in ms, for the groups whose clocks differ from the client's.
    times: BTreeMap<String, u64>,
    /// Permanent faults, by key or by group name. They hit every command for that key or group.
    outages: BTreeMap<String, Fault>,
    index: u64,
    /// The number of queries to the keyspaces group.
    table_queries: u64,
    /// The number of commands and queries to shards.
    messages: u64,
    /// How much longer than usual a command takes to arrive.
    delay: Duration,
}

#[derive(Default)]
struct World {
    state: StdMutex<State>,
}

impl State {
    fn keyspaces(&mut self, command: KeyspacesCommand) -> KeyspacesReply {
        self.index += 1;
        self.keyspaces.command_in(&Context::new(LogTime::default(), self.index, None), command)
    }

    /// Creates a keyspace whose shards serve, and returns its id.
    fn create(&mut self, name: &str, shards: u32) -> u64 {
        let policy = Policy::new().with_shards(shards..=shards).unwrap();
        let create = KeyspacesCommand::Create { name: name.into(), type_name: "count".into(), policy, is_fixed: true };
        let KeyspacesReply::Accepted { id } = self.keyspaces(create) else { panic!() };
        for (shard, &range) in &self.keyspaces.get(id).unwrap().shards.clone() {
            let id = ShardId { keyspace: id, shard: *shard };
            self.shards.insert(id.group(), Shard::default());
            self.take(&id.group(), Step::Serve { id, range });
        }
        while let Some(&(keyspace, effect)) = self.keyspaces.effects().first() {
            self.keyspaces(KeyspacesCommand::Done {
                keyspace,
                effect,
                ended: crate::keyspaces::move_state::Ended::Done,
            });
        }
        id
    }

    fn take(&mut self, group: &str, step: Step) {
        let reply = self.shards.get_mut(group).unwrap().command(ShardCommand::Take(step));
        assert!(matches!(reply, ShardReply::Taken(Ok(_))), "{reply:?}");
    }

    fn freeze(&mut self, group: &str, workflow: u64) {
        let range = self.shards[group].stats().phase;
        let crate::shard::Phase::Serving { own: range } = range else { panic!("{range:?}") };
        self.take(group, Step::Send { transfer: Transfer { workflow, range } });
        self.take(group, Step::Freeze { workflow, finished: 0 });
    }

    /// Moves a range to a new or neighbouring shard, as a split or merge does, but without updating the routing table.
    fn transfer(&mut self, range: HashRange, (source, target): (u64, u64)) {
        self.index += 1;
        let workflow = 100 + self.index;
        let id = |shard| ShardId { keyspace: 1, shard };
        let (from, to) = (id(source).group(), id(target).group());
        self.shards.entry(to.clone()).or_default();
        let transfer = Transfer { workflow, range };
        self.take(&to, Step::Receive { id: id(target), transfer });
        self.take(&from, Step::Send { transfer });
        let finished = self.copy(workflow, &from, &to);
        let freeze =
            self.shards.get_mut(&from).unwrap().command(ShardCommand::Take(Step::Freeze { workflow, finished }));
        let ShardReply::Taken(Ok(StepTaken { round, last_version, log_time, .. })) = freeze else {
            panic!("{freeze:?}")
        };
        self.copy(workflow, &from, &to);
        self.take(&to, Step::Own { workflow, frozen: Frozen { round, last_version, log_time } });
        self.take(&from, Step::Drop { workflow, target: Some(target) });
    }

    fn copy(&mut self, workflow: u64, from: &str, to: &str) -> u32 {
        loop {
            let next = next_copy(workflow, &self.shards[from].stats(), &self.shards[to].stats(), 0).unwrap();
            let (round, chunk, from_key) = match next {
                CopyAction::Ends { finished } => return finished,
                CopyAction::Round(round) => {
                    self.take(from, Step::Round { workflow, round });
                    continue;
                }
                CopyAction::Copy { round, chunk, from } => (round, chunk, from),
            };
            let export = ShardQuery::Export { workflow, round, chunk, from: from_key };
            let ShardAnswer::Exported(chunk) = self.shards[from].query(export) else { panic!() };
            let reply = self.shards.get_mut(to).unwrap().command(ShardCommand::Install(chunk));
            assert!(matches!(reply, ShardReply::Taken(Ok(_))), "{reply:?}");
        }
    }

    fn apply(&mut self, group: &str, command: &Bytes) -> Option<Bytes> {
        // Read the session and serial, the attempt number, and the payload at the offsets where rafted-value puts them.
        let (id, payload) = (command[16..40].to_vec(), &command[64..]);
        let attempt = u32::from_le_bytes(command[60..64].try_into().unwrap());
        if let Some((reply, unran)) = self.replies.get(&(group.to_owned(), id.clone()))
            && unran.is_none_or(|unran| attempt <= unran)
        {
            return Some(reply.clone());
        }
        let mut ran = true;
        let reply = if group == KEYSPACES_GROUP {
            encode(&self.keyspaces(decode(payload).unwrap()))
        } else {
            let reply = self.shards.get_mut(group)?.command(decode(payload).unwrap());
            ran = Shard::<Count>::ran(&reply);
            encode(&reply)
        };
        let reply = Bytes::copy_from_slice(&reply.unwrap());
        self.replies.insert((group.to_owned(), id), (reply.clone(), (!ran).then_some(attempt)));
        Some(reply)
    }

    fn fault(&mut self, group: &str, command: &Bytes) -> Option<Fault> {
        if group == KEYSPACES_GROUP {
            return None;
        }
        let outage = match decode(&command[64..]).unwrap() {
            ShardCommand::<()>::Run(run) => self.outages.get(&run.key),
            _ => None,
        };
        outage.or_else(|| self.outages.get(group)).copied().or_else(|| self.faults.pop_front())
    }

    /// Refuses a command whose expiry time has passed or is too far ahead of the group's log time. Real groups do the
    /// same, unless they have a stored reply for the command.
    fn refuse_for_its_time(&self, group: &str, command: &Bytes) -> Result<(), CommandError> {
        let Some(&time) = self.times.get(group) else { return Ok(()) };
        let log_time = LogTime::from_millis(time);
        let not_after = LogTime::from_millis(u64::from_le_bytes(command[48..56].try_into().unwrap()));
        if not_after < log_time {
            return Err(UnknownOutcome::Expired { log_time: Some(log_time) }.into());
        }
        match not_after > log_time.saturating_add(Duration::from_secs(7_200)) {
            true => Err(NotHappened::TooFarAhead { group: group.to_owned(), log_time, not_after }.into()),
            false => Ok(()),
        }
    }

    fn runs(&self, group: &str, key: &str) -> Option<u64> {
        self.shards[group].iter().find(|(found, _)| *found == key).map(|(_, count)| count.runs)
    }
}

fn no_leader(group: &str) -> NotHappened {
    NotHappened::NoLeader { group: group.to_owned(), waited: Duration::ZERO }
}

impl Groups for Arc<World> {
    fn typed(&self, _: TypeId, _: fn(&GroupClient) -> GroupClient) -> &dyn Groups {
        self
    }

    fn forms(&self) -> u32 {
        Forms::NEWEST
    }

    fn knows(&self, group: &str) -> bool {
        self.state.lock().shards.contains_key(group)
    }

    fn command<'a>(
        &'a self,
        group: &'a str,
        command: Bytes,
        search_time: Duration,
        timeout: Duration,
    ) -> CommandFuture<'a> {
        let (world, group) = (self.clone(), group.to_owned());
        Box::pin(async move {
            let lost = |timeout| Err(UnknownOutcome::Timeout(timeout).into());
            let way = Duration::from_millis(1) + world.state.lock().delay;
            sleep(way.min(timeout)).await;
            if way > timeout {
                return lost(timeout);
            }
            // If a group does not exist, a real client keeps asking all nodes for it until the timeout expires.
            if group != KEYSPACES_GROUP && !world.knows(&group) && world.state.lock().faults.is_empty() {
                sleep(search_time).await;
                return Err(no_leader(&group).into());
            }
            let mut state = world.state.lock();
            state.messages += u64::from(group != KEYSPACES_GROUP);
            match state.fault(&group, &command) {
                Some(Fault::NotHappened) => Err(no_leader(&group).into()),
                Some(Fault::LostUnknown) => lost(timeout),
                Some(Fault::Reads(readable)) => match u32::from_le_bytes(command[4..8].try_into().unwrap()) {
                    version if version > readable => {
                        let (readable, lagging) = (Some(readable), vec!["old".to_owned()]);
                        Err(NotHappened::VersionNotReadable { group, version, readable, lagging }.into())
                    }
                    _ => state.apply(&group, &command).ok_or_else(|| no_leader(&group).into()),
                },
                Some(Fault::Failed) => Err(CommandError::Failed("planned".into())),
                Some(Fault::RanUnknown) => {
                    state.apply(&group, &command);
                    lost(timeout)
                }
                None => {
                    state.refuse_for_its_time(&group, &command)?;
                    state.apply(&group, &command).ok_or_else(|| no_leader(&group).into())
                }
            }
        })
    }

    fn query(&self, group: &str, query: Bytes, reading: Reading, _: Duration) -> AnswerFuture {
        let (world, group, begun) = (self.clone(), group.to_owned(), Instant::now());
        Box::pin(async move {
            while let Reading::Changed { known, wait } = reading {
                let answer = world.query(&group, query.clone(), Reading::Latest, Duration::ZERO).await?;
                if rafted_value::encoded::answer_fingerprint(&answer) != known || begun.elapsed() >= wait {
                    return Ok(answer);
                }
            }
            sleep(Duration::from_millis(1)).await;
            let mut state = world.state.lock();
            let answer = if group == KEYSPACES_GROUP {
                state.table_queries += 1;
                encode(&state.keyspaces.query(decode(&query).unwrap()))
            } else {
                state.messages += 1;
                let shard = state.shards.get(&group).ok_or_else(|| no_leader(&group))?;
                encode(&shard.query(decode(&query).unwrap()))
            };
            Ok(Bytes::copy_from_slice(&answer.unwrap()))
        })
    }

    fn now(&self) -> LogTime {
        LogTime::from_millis(1)
    }
}

fn world(shards: u32) -> (Arc<World>, Arc<Dispatcher>, Keyspace<Count>) {
    let world = Arc::<World>::default();
    if shards > 0 {
        assert_eq!(world.state.lock().create("a", shards), 1);
    }
    let dispatcher = Arc::new(Dispatcher::new(Arc::new(world.clone()), ClientSession::random()));
    let keyspace = Keyspace::new(dispatcher.clone(), "a");
    (world, dispatcher, keyspace)
}

#[tokio::test(start_paused = true)]
async fn each_fault_gives_the_promised_result() {
    use Fault::*;
    // For each case: the faults at the shard, the start of the result, and how often the command ran.
    let rows = [
        ("nothing fails", vec![], "Ok(1)", Some(1)),
        ("no leader for a while", vec![NotHappened, NotHappened], "Ok(1)", Some(1)),
        ("a lost reply", vec![RanUnknown], "Ok(1)", Some(1)),
        ("lost replies and requests", vec![RanUnknown, LostUnknown, NotHappened, RanUnknown], "Ok(1)", Some(1)),
        ("a lost request", vec![LostUnknown], "Ok(1)", Some(1)),
        ("the value's code fails", vec![Failed], "Err(Failed", None),
    ];
    for (what, faults, expected, runs) in rows {
        let (world, _, keyspace) = world(1);
        world.state.lock().faults = faults.into();
        let result = format!("{:?}", keyspace.command("k", ()).await);
        assert!(result.starts_with(expected), "{what}: {result}");
        assert_eq!(world.state.lock().runs("kv.1.0", "k"), runs, "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn commands_run_exactly_once_in_groups_with_different_log_times() {
    const DAY: u64 = 86_400_000;
    let (world, dispatcher, keyspace) = world(1);
    world.state.lock().times = [("kv.1.0".to_owned(), DAY), (KEYSPACES_GROUP.to_owned(), 2 * DAY)].into();
    for runs in 1..=3 {
        assert_eq!(keyspace.command("k", ()).await, Ok(runs));
        let policy = Policy::new().with_shards(1..=64).unwrap();
        let change = KeyspacesCommand::SetPolicy { name: "a".into(), policy };
        dispatcher.command_keyspaces(&change, Duration::from_secs(1)).await.unwrap();
    }
    assert_eq!(world.state.lock().messages, 4, "only the first command should be resent with a corrected time");
    // The key moves to a shard whose log time differs.
    world.state.lock().transfer(HashRange::ALL, (0, 1));
    world.state.lock().times.insert("kv.1.1".into(), 9 * DAY);
    assert_eq!(keyspace.command("k", ()).await, Ok(4));
    // The command runs, its reply is lost, and then the log time jumps. The command must not be sent again with a new
    // serial number, because it would then run twice.
    world.state.lock().faults = [Fault::RanUnknown].into();
    world.state.lock().times.insert("kv.1.1".into(), 20 * DAY);
    world.state.lock().replies.clear();
    let lost = keyspace.command("k", ()).await.unwrap_err();
    assert!(lost.is_unknown(), "{lost}");
    assert_eq!(world.state.lock().runs("kv.1.1", "k"), Some(5));
}

#[tokio::test(start_paused = true)]
async fn commands_use_the_older_format_while_a_member_runs_an_older_program() {
    let (world, _, keyspace) = world(1);
    let newest = <Shard<Count> as Value>::VERSION;
    world.state.lock().outages.insert("kv.1.0".into(), Fault::Reads(newest - 1));
    assert_eq!(keyspace.command("k", ()).await, Ok(1));
    assert_eq!(world.state.lock().messages, 2, "expected one attempt in the newest format and one in the older");
    world.state.lock().outages.insert("kv.1.0".into(), Fault::Reads(1));
    let refused = keyspace.command("k", ()).timeout(Duration::from_millis(100)).await.unwrap_err();
    assert!(matches!(refused, KvError::NotHappened(_)), "the command cannot be written in version 1: {refused:?}");
}

#[tokio::test(start_paused = true)]
async fn a_command_waits_while_its_key_moves_and_then_runs() {
    let (world, _, keyspace) = world(1);
    world.state.lock().freeze("kv.1.0", 9);
    let waiting = tokio::spawn(keyspace.command("k", ()).into_future());
    sleep(Duration::from_millis(300)).await;
    assert!(!waiting.is_finished());
    // The shard remembers that it answered `moved` to this command. Even so, it must run the command's next attempt
    // once it owns the key again.
    world.state.lock().take("kv.1.0", Step::Unfreeze { workflow: 9 });
    assert_eq!(waiting.await.unwrap(), Ok(1));
    assert_eq!(world.state.lock().runs("kv.1.0", "k"), Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_client_follows_a_split_with_one_extra_message_and_no_table_query() {
    let (world, _, keyspace) = world(1);
    // The hash of "k1" is in the lower half of the range; the other keys' hashes are in the upper half.
    for key in ["k1", "k7", "k3"] {
        assert!(key == "k1" || KeyHash::of(key) >= HashRange::divide(2)[1].lower(), "{key}");
        assert_eq!(keyspace.command(key, ()).await, Ok(1));
    }
    let needs = |world: &Arc<World>| {
        let mut state = world.state.lock();
        (std::mem::take(&mut state.messages), std::mem::take(&mut state.table_queries))
    };
    needs(&world);
    let [lower, upper] = HashRange::divide(2)[..] else { panic!() };
    world.state.lock().transfer(upper, (0, 1));
    assert_eq!(keyspace.command("k7", ()).await, Ok(2));
    assert_eq!(needs(&world), (2, 0), "the first request after the split should be redirected once");
    assert_eq!((keyspace.query("k3", ()).await, keyspace.command("k1", ()).await), (Ok(1), Ok(2)));
    assert_eq!(needs(&world), (2, 0), "later requests should go directly to the owner");
    // Merge the ranges again. Then send a query from this client, and a command from a new client.
    world.state.lock().transfer(lower, (0, 1));
    assert_eq!(keyspace.query("k1", ()).await, Ok(2));
    assert_eq!(needs(&world), (2, 0));
    let other = Arc::new(Dispatcher::new(Arc::new(world.clone()), ClientSession::random()));
    assert_eq!(Keyspace::<Count>::new(other, "a").command("k3", ()).await, Ok(2));
    assert_eq!(needs(&world), (2, 1), "the new client requests the table first");
}

#[tokio::test(start_paused = true)]
async fn a_request_for_a_moving_key_rarely_queries_the_table() {
    let (world, _, keyspace) = world(1);
    assert_eq!(keyspace.command("k", ()).await, Ok(1));
    world.state.lock().freeze("kv.1.0", 9);
    world.state.lock().table_queries = 0;
    keyspace.query("k", ()).timeout(Duration::from_secs(2)).await.unwrap_err();
    assert!((5..=12).contains(&world.state.lock().table_queries), "{} queries", world.state.lock().table_queries);
}

#[tokio::test(start_paused = true)]
async fn a_command_that_may_have_run_keeps_its_serial_while_its_key_moves() {
    let (world, _, keyspace) = world(1);
    world.state.lock().faults = [Fault::RanUnknown, Fault::NotHappened].into();
    let waiting = tokio::spawn(keyspace.command("k", ()).into_future());
    sleep(Duration::from_millis(10)).await;
    world.state.lock().freeze("kv.1.0", 9);
    assert_eq!(waiting.await.unwrap(), Ok(1), "a frozen shard still returns the first reply");
    world.state.lock().take("kv.1.0", Step::Unfreeze { workflow: 9 });
    assert_eq!(world.state.lock().runs("kv.1.0", "k"), Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_keyspace_counts_as_missing_only_when_its_group_says_so() {
    let (world, _, keyspace) = world(0);
    let missing = KvError::KeyspaceNotFound { name: "a".into() };
    assert_eq!(keyspace.command("k", ()).await, Err(missing.clone()));
    assert_eq!(world.state.lock().table_queries, 1);
    let id = world.state.lock().create("a", 2);
    assert_eq!(keyspace.command("k", ()).await, Ok(1), "the new keyspace is found immediately");
    assert_eq!(world.state.lock().table_queries, 2);
    assert_eq!(keyspace.query("k", ()).await, Ok(1));
    assert_eq!(world.state.lock().table_queries, 2, "the table is known now");

    // Another node deletes the keyspace. Its closed shards make clients request the table again.
    world.state.lock().keyspaces(KeyspacesCommand::Delete { name: "a".into() });
    for shard in 0..2 {
        world.state.lock().take(&ShardId { keyspace: id, shard }.group(), Step::Close { keyspace: id });
    }
    assert_eq!(keyspace.query("k", ()).await, Err(missing.clone()));
    assert_eq!(keyspace.command("k", ()).await, Err(missing));
}

#[tokio::test(start_paused = true)]
async fn a_recreated_keyspace_is_a_different_keyspace() {
    let (world, _, keyspace) = world(1);
    assert_eq!(keyspace.command("k", ()).await, Ok(1));
    {
        let mut state = world.state.lock();
        state.keyspaces(KeyspacesCommand::Delete { name: "a".into() });
        state.take("kv.1.0", Step::Close { keyspace: 1 });
        let id = state.create("a", 1);
        assert_ne!(id, 1);
    }
    assert_eq!(keyspace.command("k", ()).await, Ok(1), "the key should start empty in the recreated keyspace");

    // A command that may have run in the old keyspace must not run in the new one.
    let group = keyspace_group(&world, "a");
    world.state.lock().faults = [Fault::LostUnknown].into();
    let waiting = tokio::spawn(keyspace.command("other", ()).into_future());
    {
        let mut state = world.state.lock();
        state.keyspaces(KeyspacesCommand::Delete { name: "a".into() });
        state.shards.remove(&group);
        state.create("a", 1);
    }
    let error = waiting.await.unwrap().unwrap_err();
    assert!(error.is_unknown(), "{error}");
    let group = keyspace_group(&world, "a");
    assert_eq!(world.state.lock().runs(&group, "other"), None);
}

fn keyspace_group(world: &Arc<World>, name: &str) -> String {
    let state = world.state.lock();
    let KeyspacesAnswer::Table(table) = state.keyspaces.query(KeyspacesQuery::Since { revision: 0 }) else { panic!() };
    let (&id, _) = table.keyspaces.iter().find(|(_, keyspace)| keyspace.name == name).unwrap();
    ShardId { keyspace: id, shard: 0 }.group()
}

#[tokio::test(start_paused = true)]
async fn a_wrong_type_and_invalid_names_are_refused_before_anything_is_sent() {
    rafted_value::messages! { pub struct Other {} }
    impl KeyedValue for Other {
        const NAME: &'static str = "other";
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();
        fn command(_: Option<&Self>, _: &str, (): ()) -> Outcome<Self, ()> {
            Outcome::keep(())
        }
        fn query(&self, _: &str, (): ()) {}
    }
    let (world, dispatcher, keyspace) = world(1);
    let error = Keyspace::<Other>::new(dispatcher, "a").command("k", ()).await.unwrap_err();
    assert!(matches!(error, KvError::WrongType { .. }), "{error}");
    let error = keyspace.command("", ()).await.unwrap_err();
    assert_eq!(error, KvError::InvalidKey { bytes: 0 });
    let error = keyspace.command("k", ()).run_once(IdempotencyKey::numbered("a b", 1)).await.unwrap_err();
    assert_eq!(error, KvError::InvalidClient { given: "a b".into() });
    let not_found = KvError::KeyNotFound { keyspace: "a".into(), key: "k".into() };
    assert_eq!(keyspace.query("k", ()).await, Err(not_found));
    assert_eq!(world.state.lock().runs("kv.1.0", "k"), None);
}

#[tokio::test(start_paused = true)]
async fn a_named_request_runs_once_across_processes() {
    let (world, _, keyspace) = world(3);
    let other_process = Arc::new(Dispatcher::new(Arc::new(world.clone()), ClientSession::random()));
    let from_there = Keyspace::<Count>::new(other_process, "a");
    assert_eq!(keyspace.command("k", ()).run_once(IdempotencyKey::numbered("c", 1).with_fingerprint(7)).await, Ok(1));
    assert_eq!(from_there.command("k", ()).run_once(IdempotencyKey::numbered("c", 1).with_fingerprint(7)).await, Ok(1));
    let repeated = from_there
        .command("k", ())
        .run_once(IdempotencyKey::numbered("c", 1).with_fingerprint(7))
        .versioned()
        .await
        .unwrap();
    assert!(repeated.repeated);
    let conflict = KvError::IdempotencyConflict { client: "c".into(), serial: 1 };
    assert_eq!(
        from_there.command("k", ()).run_once(IdempotencyKey::numbered("c", 1).with_fingerprint(8)).await,
        Err(conflict)
    );
    assert_eq!(from_there.command("k", ()).run_once(IdempotencyKey::numbered("c", 2).with_fingerprint(7)).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn concurrent_requests_share_a_table_query() {
    let (world, _, keyspace) = world(1);
    let requests: Vec<_> = (0..200).map(|_| tokio::spawn(keyspace.command("k", ()).into_future())).collect();
    for request in requests {
        request.await.unwrap().unwrap();
    }
    assert!(world.state.lock().table_queries <= 2, "{}", world.state.lock().table_queries);
    assert_eq!(world.state.lock().runs("kv.1.0", "k"), Some(200));
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_table_query_does_not_count_as_answered() {
    let (world, dispatcher, _) = world(1);
    let limit = TimeLimit::new(Duration::from_secs(1));
    let refresh = |dispatcher: Arc<Dispatcher>| tokio::spawn(async move { dispatcher.refresh(limit).await });
    let (first, second) = (refresh(dispatcher.clone()), refresh(dispatcher.clone()));
    tokio::task::yield_now().await;
    first.abort();
    second.await.unwrap().unwrap();
    assert_eq!((world.state.lock().table_queries, dispatcher.routing.revision()), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn multi_key_requests_cover_all_shards() {
    let (world, _, keyspace) = world(5);
    for number in 0..30 {
        keyspace.command(&format!("{}/{number:02}", ["a", "b"][number % 2]), ()).await.unwrap();
    }
    let keys = |range: std::ops::Range<usize>| range.step_by(2).map(|n| format!("a/{n:02}")).collect::<Vec<_>>();
    assert_eq!(keyspace.list("a/", None, 4).await, Ok(Page { keys: keys(0..8), more: true }));
    assert_eq!(keyspace.list("a/", Some("a/06"), 11).await, Ok(Page { keys: keys(8..30), more: false }));
    assert_eq!(keyspace.list("a/", Some("a/06"), 10).await, Ok(Page { keys: keys(8..28), more: true }));
    assert_eq!(keyspace.list("", None, 1_000).await.unwrap().keys.len(), 30);
    let counts = keyspace.count_by_account().await.unwrap();
    assert_eq!(counts, [("a".to_owned(), 15), ("b".to_owned(), 15)].into());
    assert_eq!(keyspace.remove_prefix("a/").await, Ok(15));
    assert_eq!(keyspace.remove_prefix("a/").await, Ok(0));
    assert_eq!(keyspace.list("", None, 1_000).await.unwrap().keys.len(), 15);

    world.state.lock().freeze("kv.1.3", 9);
    let waiting = tokio::spawn(keyspace.list("", None, 1_000).into_future());
    sleep(Duration::from_millis(300)).await;
    assert!(!waiting.is_finished());
    let error = keyspace.list("", None, 1_000).timeout(Duration::from_millis(100)).await.unwrap_err();
    assert!(matches!(error, KvError::NotServing { .. }), "{error}");
    world.state.lock().take("kv.1.3", Step::Unfreeze { workflow: 9 });
    assert_eq!(waiting.await.unwrap().unwrap().keys.len(), 15);

    for shard in 0..5 {
        let group = ShardId { keyspace: 1, shard }.group();
        world.state.lock().take(&group, Step::Close { keyspace: 1 });
    }
    world.state.lock().keyspaces(KeyspacesCommand::Delete { name: "a".into() });
    let missing = KvError::KeyspaceNotFound { name: "a".into() };
    assert_eq!(keyspace.list("", None, 10).await, Err(missing.clone()));
    assert_eq!(keyspace.remove_prefix("").await, Err(missing.clone()));
    assert_eq!(keyspace.count_by_account().await, Err(missing));
}

#[tokio::test(start_paused = true)]
async fn a_multi_key_request_reports_no_effect_only_if_no_shard_changed() {
    use Fault::*;
    // For each case: the faults at the three shards, and the start of the result.
    let rows = [
        ("nothing fails", vec![], "Ok(30)"),
        ("all shards fail", vec![Failed, Failed, Failed], "Err(Failed"),
        ("the first shard's outcome is unknown", vec![LostUnknown, Failed, Failed], "Err(Unknown(Timeout"),
        ("the last shard's outcome is unknown", vec![Failed, NotHappened, LostUnknown], "Err(Unknown(Timeout"),
        ("two shards apply the request, one does not", vec![NotHappened], "Err(Unknown(Interrupted"),
        ("two shards apply the request, one fails", vec![Failed], "Err(Unknown(Interrupted"),
    ];
    for (what, faults, expected) in rows {
        for removes in [false, true] {
            let (world, _, keyspace) = world(3);
            for number in 0..30 {
                keyspace.command(&format!("k{number}"), ()).await.unwrap();
            }
            let groups = (0..).map(|shard| ShardId { keyspace: 1, shard }.group());
            world.state.lock().outages = groups.zip(faults.iter().copied()).collect();
            let all = if removes { keyspace.remove_prefix("") } else { keyspace.command_all(|_| ()) };
            let answer = format!("{:?}", all.timeout(Duration::from_secs(1)).await);
            assert!(answer.starts_with(expected), "{what}, removes: {removes}: {answer}");
        }
    }
    // Within one shard, too, a single command with an unknown outcome makes the outcome of the whole request unknown.
    // It does not matter which command that is.
    for lost in 0..30 {
        let (world, _, keyspace) = world(1);
        for number in 0..30 {
            keyspace.command(&format!("k{number}"), ()).await.unwrap();
        }
        let fault = |number| (format!("k{number}"), if number == lost { LostUnknown } else { Failed });
        world.state.lock().outages = (0..30).map(fault).collect();
        let error = keyspace.command_all(|_| ()).timeout(Duration::from_secs(1)).await.unwrap_err();
        assert!(error.is_unknown(), "k{lost}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pass_over_all_keys_fails_if_the_keyspace_is_recreated() {
    let missing = KvError::KeyspaceNotFound { name: "a".into() };
    for folds in [false, true] {
        let (world, _, keyspace) = world(1);
        // Enough keys for several pages.
        for number in 0..600 {
            keyspace.command(&format!("k{number}"), ()).await.unwrap();
        }
        let (again, once) = (world.clone(), std::sync::Once::new());
        let make_again = move || {
            once.call_once(|| {
                let mut state = again.state.lock();
                state.keyspaces(KeyspacesCommand::Delete { name: "a".into() });
                state.take("kv.1.0", Step::Close { keyspace: 1 });
                state.create("a", 1);
            });
        };
        if folds {
            let count = move |sum: u64, _: &str, _| {
                make_again();
                sum + 1
            };
            assert_eq!(keyspace.fold((), 0, count).await, Err(missing.clone()));
        } else {
            assert_eq!(keyspace.command_all(move |_| make_again()).await, Err(missing.clone()));
        }
        assert_eq!(keyspace.command("k0", ()).await, Ok(1), "a single-key request uses the recreated keyspace");
    }
}
