//! Records the logs of a run, and replays those that a release has recorded. Each command must get the release's reply,
//! lead to its state, and be encoded to its bytes. The README has the commands.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::fmt::Write as _;
use std::mem::{Discriminant, discriminant};
use std::path::{Path, PathBuf};

use dist_agent::blob::Blob;
use dist_agent::released::command::AgentCommand;
use dist_agent::state_machine::registry::Registry;
use dist_agent::stored::command::Command;
use dist_agent::stored::message::AgentCell;
use raft_kv::{Keyspaces, KeyspacesCommand, Shard, ShardCommand, fingerprint};
use rafted_value::{Context, LogTime, PieceReader, PieceWriter, Value, decode, encode_to_vec};

use crate::{exact, run};

/// Names the folder into which runs write their logs, and the replay its states.
const RECORD: &str = "SIMULATION_RECORD";
/// Names a folder to replay in place of `released`.
const REPLAY: &str = "SIMULATION_REPLAY";
const LOGS: &str = "logs";
const STATES: &str = "states";
const COMMANDS_PER_STATE: usize = 50;
const COMPRESSION_LEVEL: i32 = 19;
/// The number of variants that [`AgentCommand`] has in the last release.
const RELEASED_VARIANTS: usize = 29;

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
    let folder = given.clone().map_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join("released"), PathBuf::from);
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
    let logs: Vec<Log> = decode(&zstd::decode_all(&std::fs::read(file).unwrap()[..]).unwrap()).unwrap();
    let registry = run::modules(&exact::Deliveries::default(), &exact::Tray::default());
    let (mut states, mut commands) = (String::new(), 0);
    for log in &logs {
        states += &match log.type_name.as_str() {
            "kv.shard.agent" => replay::<Shard<AgentCell>>(log, &registry),
            "kv.shard.blob" => replay::<Shard<Blob>>(log, &registry),
            "kv.keyspaces" => replay::<Keyspaces>(log, &registry),
            // The other values are private. Their own crates have samples of them.
            _ => continue,
        };
        commands += log.commands.len();
    }
    println!("{}: {commands} commands, {} states", file.display(), states.lines().count());
    states
}

/// A value whose logs are replayed.
trait Replayed: Value {
    /// Whether a replay can repeat the bytes and the reply that the command had in its group. Other commands are only
    /// compared with the release's own replay.
    fn repeats(command: &Self::Command, version: u32) -> bool;

    /// Converts a command to the type with which the code works, and back.
    fn rebuild(_command: &mut Self::Command) {}
}

impl Replayed for Keyspaces {
    /// A report gets a marker when it is read in the first version.
    fn repeats(command: &KeyspacesCommand, version: u32) -> bool {
        !matches!(command, KeyspacesCommand::Report { .. }) || version > Self::version_in(1)
    }
}

/// The reply to a step of a move depends on what the replica's own table contains.
fn is_no_step<C>(command: &ShardCommand<C>) -> bool {
    !matches!(command, ShardCommand::Take(_))
}

impl Replayed for Shard<Blob> {
    fn repeats(command: &Self::Command, _: u32) -> bool {
        is_no_step(command)
    }
}

impl Replayed for Shard<AgentCell> {
    fn repeats(command: &Self::Command, _: u32) -> bool {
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

fn replay<V: Replayed>(log: &Log, registry: &Registry) -> String {
    let (mut value, mut states, mut messages) = (V::default(), String::new(), Vec::new());
    for (count, (&index, applied)) in (1..).zip(&log.commands) {
        let (place, version) = (format!("{} {index}", log.group), applied.version);
        let read = || match version == V::VERSION {
            true => decode(&applied.command).unwrap(),
            false => V::upgrade_command(version, &applied.command).unwrap(),
        };
        let mut command = read();
        V::rebuild(&mut command);
        let bytes = match version == V::VERSION {
            true => encode_to_vec(&command).unwrap(),
            false => V::downgrade_command(version, &command).unwrap(),
        };
        let context = Context::new(applied.time, index, Some(registry)).with_term(applied.term);
        let context = context.with_version(version).with_version_in_use(applied.in_use);
        let reply = encode_to_vec(&value.command_in(&context, read())).unwrap();
        if V::repeats(&command, version) {
            assert!(bytes == applied.command, "the command {place} is encoded differently");
            assert!(reply == applied.reply, "the command {place} has another reply");
        }
        messages.extend([bytes, reply].concat());
        if count % COMMANDS_PER_STATE == 0 || count == log.commands.len() {
            // Each replica parks keys on its own. So park all of them, which gives equal states equal bytes.
            let (in_use, mut parked) = (applied.in_use.unwrap(), value.clone());
            parked.tidy_table(&context.with_version(in_use), u64::MAX);
            let messages = fingerprint(&std::mem::take(&mut messages));
            writeln!(states, "{place} {messages:x} {:x}", snapshot_hash(&parked, in_use)).unwrap();
        }
    }
    states
}

/// Also checks that the snapshot can be read.
fn snapshot_hash<V: Value>(value: &V, version: u32) -> u64 {
    let mut pieces = Vec::new();
    let writer = &mut PieceWriter::to_list(&mut pieces);
    match version == V::VERSION {
        true => value.write_pieces(writer).unwrap(),
        false => assert!(value.write_pieces_as(version, writer).unwrap(), "the version {version} cannot be written"),
    }
    let hash = fingerprint(&pieces.concat());
    V::read_pieces(version, &mut PieceReader::of_list(&mut pieces.into_iter())).unwrap();
    hash
}
