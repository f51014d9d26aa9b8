//! Records the logs of a run, and replays those that a release has recorded. Each command must get the release's reply,
//! and lead to its state. The README has the commands.

mod rules;
mod programs;

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::fmt::Write as _;
use std::mem::{Discriminant, discriminant};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use dist_agent::blob::Blob;
use dist_agent::released::command::AgentCommand;
use dist_agent::state_machine::registry::Registry;
use dist_agent::stored::command::Command;
use dist_agent::stored::message::{AgentCell, AgentQuery};
use raft_kv::{KeyedValue, Keyspaces, Shard, ShardAnswer, ShardCommand, ShardQuery, Tenure, fingerprint};
use rafted_value::{Context, LogTime, PieceReader, PieceWriter, Value, decode, encode_to_vec};

use self::programs::Folder;
use crate::{exact, run};

/// Names the folder into which runs write their logs, and the replay its states.
const RECORD: &str = "SIMULATION_RECORD";
/// Names a folder to replay in place of `released`.
const REPLAY: &str = "SIMULATION_REPLAY";
const LOGS: &str = "logs";
const STATES: &str = "states";
const COMMANDS_PER_STATE: usize = 50;
const RESTARTS_PER_LOG: usize = 20;
const COMPRESSION_LEVEL: i32 = 19;
/// The number of variants that [`AgentCommand`] has in the last release.
const RELEASED_VARIANTS: usize = 31;
/// States are compared as snapshots in the version of these forms.
const SNAPSHOT_FORMS: u32 = 6;
/// Stands for the reply to a command that has panicked.
const PANICKED: &[u8] = b"panicked";
/// If commands share log entries, a command's index is at least this high.
const COMMANDS_PER_ENTRY: u64 = 1_024;

rafted_value::messages! {
    /// The commands that one group has applied, by their indexes.
    struct Log { group: String, type_name: String, commands: BTreeMap<u64, Applied> }

    struct Applied { term: u64, time: LogTime, version: u32, in_use: Option<u32>, command: Vec<u8>, reply: Vec<u8> }
}

thread_local! {
    static RECORDED: RefCell<BTreeMap<String, Log>> = RefCell::default();
    static REPLAYED: RefCell<HashSet<Discriminant<AgentCommand>>> = RefCell::default();
}

/// Runs a seed. If [`RECORD`] is set, saves the logs of all its groups.
pub fn record(seed: u64, run: impl FnOnce()) {
    let Some(folder) = std::env::var_os(RECORD) else { return run() };
    rafted_value::record_commands(add);
    run();
    let logs = encode_to_vec(&Vec::from_iter(RECORDED.take().into_values())).unwrap();
    let file = Path::new(&folder).join(format!("{seed}.{LOGS}"));
    std::fs::write(file, zstd::encode_all(&logs[..], COMPRESSION_LEVEL).unwrap()).unwrap();
}

fn read_logs(file: &Path) -> Vec<Log> {
    decode(&zstd::decode_all(&std::fs::read(file).unwrap()[..]).unwrap()).unwrap()
}

fn released() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released")
}

fn modules() -> Registry {
    let mut registry = run::modules(&exact::Deliveries::default(), &exact::Tray::default());
    programs::register(&mut registry);
    registry
}

fn add(group: &str, type_name: &str, context: &Context<'_>, command: &[u8], outcome: &[u8]) {
    let applied = Applied {
        term: context.term(),
        time: context.log_time(),
        version: context.written_version().unwrap(),
        in_use: context.version_in_use(),
        command: command.to_vec(),
        // The first byte is the kind of the outcome.
        reply: outcome[1..].to_vec(),
    };
    let new = || Log { group: group.into(), type_name: type_name.into(), commands: BTreeMap::new() };
    RECORDED.with_borrow_mut(|logs| {
        logs.entry(group.into()).or_insert_with(new).commands.entry(context.index()).or_insert(applied);
    });
}

#[test]
#[ignore = "long"]
fn the_logs_of_releases_replay_to_the_same_replies_and_states() {
    let given = std::env::var_os(RECORD).or_else(|| std::env::var_os(REPLAY));
    let folder = given.clone().map_or_else(released, PathBuf::from);
    let files = std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path());
    let files = Vec::from_iter(files.filter(|file| file.extension().is_some_and(|extension| extension == LOGS)));
    assert!(!files.is_empty(), "{} has no logs", folder.display());
    for file in files {
        let (states, path) = (replay_all(&file), file.with_extension(STATES));
        if std::env::var_os(RECORD).is_some() {
            std::fs::write(&path, &states).unwrap();
        }
        let expected = std::fs::read_to_string(&path).unwrap();
        assert_eq!(states.lines().zip(expected.lines()).find(|(new, old)| new != old), None, "{}", path.display());
        assert_eq!(states.lines().count(), expected.lines().count(), "{}", path.display());
    }
    let variants = REPLAYED.take().len();
    println!("{variants} variants");
    assert!(given.is_some() || variants == RELEASED_VARIANTS, "the logs have only {variants} variants of commands");
}

/// Returns one line for each state that is compared.
fn replay_all(file: &Path) -> String {
    let (registry, mut states, mut commands) = (modules(), String::new(), 0);
    for log in &read_logs(file) {
        let Some(results) = replay(log, &registry, Replica::Steady) else { continue };
        assert_eq!(results.changed_replies, [0; 0], "these commands of {} have other replies", log.group);
        let [restarted, parked] = [Replica::Restarting, Replica::Parking].map(|it| replay(log, &registry, it).unwrap());
        assert_eq!(restarted.changed_replies, [0; 0], "restarts change these replies of {}", log.group);
        assert_eq!(restarted.last_state, results.last_state, "restarts change the state of {}", log.group);
        assert_eq!(parked.changed_replies, [0; 0], "parking changes these replies of {}", log.group);
        assert!(parked.content == results.content, "parking changes the content of {}", log.group);
        states += &results.states;
        commands += log.commands.len();
    }
    println!("{}: {commands} commands, {} states", file.display(), states.lines().count());
    states
}

/// The steps that a replica takes between the commands of a log.
#[derive(Clone, Copy, PartialEq)]
enum Replica {
    Steady,
    /// It often takes a snapshot, and continues from that snapshot.
    Restarting,
    /// It also parks its keys before each snapshot. Woken keys leave rows behind, so its snapshots have other bytes.
    Parking,
}

#[derive(Default, PartialEq)]
struct Results {
    /// The indexes of the commands whose replies differ from the recorded ones.
    changed_replies: Vec<u64>,
    /// Each line has the hash of a state, and that of the replies since the previous line.
    states: String,
    last_state: u64,
    /// See [`Replayed::content`].
    content: Vec<u8>,
}

/// Returns `None` for a private value. Its own crate has samples of it.
fn replay(log: &Log, registry: &Registry, replica: Replica) -> Option<Results> {
    Some(match log.type_name.as_str() {
        "kv.shard.agent" => replay_as::<Shard<AgentCell>>(log, registry, replica),
        "kv.shard.blob" => replay_as::<Shard<Blob>>(log, registry, replica),
        "kv.keyspaces" => replay_as::<Keyspaces>(log, registry, replica),
        // An old log can give a folder a size that no snapshot can store.
        "kv.shard.folder" => replay_as::<Shard<Folder>>(log, registry, Replica::Steady),
        _ => return None,
    })
}

/// A value whose logs are replayed.
trait Replayed: Value {
    /// Whether a replay can repeat the reply that the command had in its group. Other replies are only compared with
    /// the release's own replay.
    fn repeats(_command: &Self::Command) -> bool {
        true
    }

    /// Converts a command to the type with which the code works, and back.
    fn rebuild(_command: &mut Self::Command) {}

    /// Encodes what queries can see.
    fn content(&self, _context: &Context<'_>) -> Vec<u8> {
        snapshot(self).concat()
    }
}

impl Replayed for Keyspaces {}

impl Replayed for Shard<Folder> {}

/// The reply to a step of a move depends on what the replica's own table contains.
fn is_no_step<C>(command: &ShardCommand<C>) -> bool {
    !matches!(command, ShardCommand::Take(_))
}

/// Encodes the size of a shard, and its keys with their answers to `query`.
fn scan<K: KeyedValue>(shard: &Shard<K>, context: &Context<'_>, query: &K::Query) -> Vec<u8> {
    let (stats, query) = (shard.stats(), Some(encode_to_vec(query).unwrap()));
    let (mut content, mut next) = (encode_to_vec(&(stats.keys, stats.bytes, stats.load)).unwrap(), Some(None));
    while let Some((after, Tenure { range, .. })) = next.zip(shard.tenure()) {
        let scan = ShardQuery::Scan { range, after, limit: 1, query: query.clone() };
        let ShardAnswer::Scanned(page) = shard.query_in(context, scan) else { panic!("the shard cannot be scanned") };
        content.extend(page.keys.iter().flat_map(|key| encode_to_vec(key).unwrap()));
        next = page.next.map(Some);
    }
    content
}

impl Replayed for Shard<Blob> {
    fn content(&self, context: &Context<'_>) -> Vec<u8> {
        scan(self, context, &())
    }

    fn repeats(command: &Self::Command) -> bool {
        is_no_step(command)
    }
}

impl Replayed for Shard<AgentCell> {
    fn content(&self, context: &Context<'_>) -> Vec<u8> {
        scan(self, context, &AgentQuery::Cell)
    }

    fn repeats(command: &Self::Command) -> bool {
        is_no_step(command)
    }

    fn rebuild(command: &mut Self::Command) {
        let rebuild = |command: &mut AgentCommand| {
            REPLAYED.with_borrow_mut(|variants| variants.insert(discriminant(command)));
            *command = Command::from(command.clone()).into();
        };
        match command {
            ShardCommand::Run(run) => rebuild(&mut run.command),
            ShardCommand::Timeouts { keys, .. } => keys.iter_mut().flat_map(|key| &mut key.command).for_each(rebuild),
            _ => {}
        }
    }
}

impl Applied {
    fn read<V: Value>(&self) -> V::Command {
        match self.version == V::VERSION {
            true => decode(&self.command).unwrap(),
            false => V::upgrade_command(self.version, &self.command).unwrap(),
        }
    }

    fn context<'a>(&self, index: u64, registry: &'a Registry) -> Context<'a> {
        let context = Context::new(self.time, index, Some(registry)).with_term(self.term);
        context.with_version(self.version).with_version_in_use(self.in_use)
    }

    /// Checks that a conversion keeps the command. If senders can still write its version, also checks its bytes.
    fn check_encoding<V: Replayed>(&self, place: &str) {
        let mut command = self.read::<V>();
        V::rebuild(&mut command);
        let bytes = encode_to_vec(&command).unwrap();
        assert!(bytes == encode_to_vec(&self.read::<V>()).unwrap(), "a conversion changes the command {place}");
        if self.version >= V::version_in(SNAPSHOT_FORMS) {
            let bytes =
                if self.version == V::VERSION { Some(bytes) } else { V::downgrade_command(self.version, &command) };
            assert!(bytes.as_ref() == Some(&self.command), "the command {place} is encoded differently");
        }
    }
}

fn apply<V: Value>(value: &mut V, context: &Context<'_>, command: V::Command) -> Vec<u8> {
    let reply = catch_unwind(AssertUnwindSafe(|| value.command_in(context, command)));
    reply.map_or(PANICKED.to_vec(), |reply| encode_to_vec(&reply).unwrap())
}

fn replay_as<V: Replayed>(log: &Log, registry: &Registry, replica: Replica) -> Results {
    let (mut value, mut results, mut replies) = (V::default(), Results::default(), Vec::new());
    let commands_per_restart = log.commands.len().div_ceil(RESTARTS_PER_LOG);
    for (count, (&index, applied)) in (1..).zip(&log.commands) {
        let (place, context) = (format!("{} {index}", log.group), applied.context(index, registry));
        let command = applied.read::<V>();
        let repeats = V::repeats(&command);
        let reply = apply(&mut value, &context, command);
        if repeats && reply != applied.reply {
            results.changed_replies.push(index);
        }
        replies.extend(reply);
        if replica == Replica::Steady {
            applied.check_encoding::<V>(&place);
            let is_shared = V::shares_entries(applied.in_use.unwrap());
            assert!(!is_shared || index >= COMMANDS_PER_ENTRY, "the command {place} would get another index");
        } else if count % commands_per_restart == 0 {
            value = read_snapshot(snapshot(&if replica == Replica::Parking { parked(value, &context) } else { value }));
        }
        if count == log.commands.len() {
            results.content = value.content(&context.with_version(V::version_in(SNAPSHOT_FORMS)));
        }
        if (replica == Replica::Steady && count % COMMANDS_PER_STATE == 0) || count == log.commands.len() {
            // Each replica parks keys on its own. So park all of them, which gives equal states equal bytes.
            let pieces = snapshot(&parked(value.clone(), &context));
            results.last_state = fingerprint(&pieces.concat());
            read_snapshot::<V>(pieces);
            let replies = fingerprint(&std::mem::take(&mut replies));
            writeln!(results.states, "{place} {replies:x} {:x}", results.last_state).unwrap();
        }
    }
    results
}

fn parked<V: Value>(mut value: V, context: &Context<'_>) -> V {
    value.tidy_table(&context.with_version(V::version_in(SNAPSHOT_FORMS)), u64::MAX);
    value
}

fn snapshot<V: Value>(value: &V) -> Vec<Vec<u8>> {
    let (version, mut pieces) = (V::version_in(SNAPSHOT_FORMS), Vec::new());
    let writer = &mut PieceWriter::to_list(&mut pieces);
    match version == V::VERSION {
        true => value.write_pieces(writer).unwrap(),
        false => assert!(value.write_pieces_as(version, writer).unwrap(), "the version {version} cannot be written"),
    }
    pieces
}

fn read_snapshot<V: Value>(pieces: Vec<Vec<u8>>) -> V {
    V::read_pieces(V::version_in(SNAPSHOT_FORMS), &mut PieceReader::of_list(&mut pieces.into_iter())).unwrap()
}
