//! Tests shards, keyspaces and a backup file against the bytes that the release of forms 5 has written. Never record
//! `fifth_forms.txt` again, because only that release can show what it has written.
//!
//! The samples have version 2 of a user's type. A program with version 3 reads them, so it must convert each value and
//! each remembered reply.

mod notes;

use std::time::Duration;

use raft_fleet::Fleet;
use raft_fleet::batched_comm::Identity;
use rafted_value::{Context, LogTime, PieceReader, PieceWriter, Value, decode, encode_to_vec};

use self::notes::{Edit, later, released};
use crate::keyspaces::drafts::draft_name;
use crate::shard::{CheckpointQuery, CheckpointRead, Import, IndexAnswer, IndexQuery, SaveCursor, SavePlace};
use crate::{
    Cursor, Frozen, HashRange, HistoryAnswer, HistoryQuery, IndexGroup, KeepHistory, KeyHash, KeyTerms, KeyedTypes,
    KeyedValue, Keyspaces, KeyspacesCommand, KeyspacesReply, Kv, Once, Policy, Precondition, Run, Search, Shard,
    ShardAnswer, ShardCommand, ShardId, ShardQuery, ShardReply, Step, StepTaken, Term, Terms, Transfer, final_name,
};

const STORED: &str = include_str!("fifth_forms.txt");
/// The shard's format 8, with version 2 of the user's type.
const SHARD_VERSION: u32 = 0x8_0002;
/// The number of requests of one client. Their records need more than one row.
const SERIALS: u32 = 24;
const INDEX: u64 = 7;
/// The length of the backup file up to the end of its first page, which has the types and the policy.
const BACKUP_HEAD_BYTES: usize = 336;

/// Returns the samples of one kind.
fn stored(kind: &str) -> Vec<Vec<u8>> {
    let byte = |hex: &[u8]| u8::from_str_radix(str::from_utf8(hex).unwrap(), 16).unwrap();
    let lines = STORED.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '));
    let samples = Vec::from_iter(lines.map(|hex| hex.as_bytes().chunks(2).map(byte).collect()));
    assert!(!samples.is_empty(), "{kind}");
    samples
}

fn context(index: usize) -> Context<'static> {
    Context::new(LogTime::from_millis(1_000_000 + index as u64), index as u64, None).with_version(SHARD_VERSION)
}

fn pieces(value: &impl Value, version: u32) -> Vec<Vec<u8>> {
    let mut pieces = Vec::new();
    assert!(value.write_pieces_as(version, &mut PieceWriter::to_list(&mut pieces)).unwrap());
    pieces
}

fn snapshot<V: Value>(kind: &str, version: u32) -> V {
    V::read_pieces(version, &mut PieceReader::of_list(&mut stored(kind).into_iter())).unwrap()
}

fn run(key: &str, once: Option<Once>, command: Edit) -> ShardCommand<Edit> {
    ShardCommand::Run(Run { key: key.into(), precondition: Precondition::None, once, command })
}

fn numbered(serial: u32) -> ShardCommand<Edit> {
    let once =
        Once { client: "web".into(), serial: serial.into(), fingerprint: 1 }.kept_for(Duration::from_secs(3_600));
    run("ag-text", Some(once), Edit::Write("hello".into()))
}

/// A shard of the released program, and its log.
#[derive(Default)]
struct Writer {
    shard: Shard<released::Note>,
    log: Vec<Vec<u8>>,
}

impl Writer {
    fn send(&mut self, command: ShardCommand<Edit>) -> ShardReply<released::Edited> {
        self.log.push(encode_to_vec(&command).unwrap());
        self.shard.command_in(&context(self.log.len()), command)
    }

    fn ask(&self, query: ShardQuery<()>) -> ShardAnswer<String> {
        self.shard.query_in(&context(self.log.len()), query)
    }

    fn take(&mut self, step: Step) -> StepTaken {
        let ShardReply::Taken(taken) = self.send(ShardCommand::Take(step)) else { panic!("{step}") };
        taken.unwrap()
    }

    fn serving() -> Self {
        let mut writer = Self::default();
        writer.take(Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL });
        writer
    }

    /// Returns a shard whose keys are parked.
    fn filled() -> Self {
        let mut writer = Self::serving();
        let rule = KeepHistory { hash: KeyHash(0), group: "g".into(), keep_ms: 3_600_000 };
        writer.send(ShardCommand::KeepHistory(Box::new(rule)));
        writer.send(ShardCommand::IndexGroup(Box::new(IndexGroup { group: "g".into(), is_indexed: true })));
        (1..=SERIALS).for_each(|serial| drop(writer.send(numbered(serial))));
        writer.send(run("bg-rows", None, Edit::AddRow(1)));
        let ShardReply::Ran(ran) = writer.send(run("bg-rows", None, Edit::AddRow(5))) else { panic!("no reply") };
        let terms = Terms::new(vec![INDEX], vec![Term { index: INDEX, value: b"term".into() }]);
        let terms = KeyTerms { key: "bg-rows".into(), version: ran.version.unwrap(), terms };
        assert_eq!(writer.send(ShardCommand::SetTerms(vec![terms])), ShardReply::TermsSet(1));
        writer.shard.tidy_table(&context(writer.log.len()), u64::MAX);
        writer
    }

    /// Returns a shard that has imported the pages of a backup.
    fn imported() -> Self {
        let (mut source, mut target) = (Self::filled(), Self::serving());
        source.send(ShardCommand::Pause { id: 9 });
        let mut next = Some(SaveCursor { hash: KeyHash(0), place: SavePlace::Keys(None) });
        while let Some(from) = next {
            let query = CheckpointQuery { id: 9, from: from.hash, read: CheckpointRead::Saved(Box::new(from)) };
            let answer = source.ask(ShardQuery::AtCheckpoint(Box::new(query)));
            let ShardAnswer::Saved(page) = answer else { panic!("{answer:?}") };
            let import = Import { schema: page.schema, entries: page.entries, replaces: true };
            target.send(ShardCommand::Import(Box::new(import)));
            next = page.next;
        }
        target
    }

    /// Returns the target of a finished move.
    fn moved() -> Self {
        let (mut source, mut target) = (Self::filled(), Self::default());
        let transfer = Transfer { workflow: 1, range: HashRange::ALL };
        target.take(Step::Receive { id: ShardId { keyspace: 1, shard: 1 }, transfer });
        source.take(Step::Send { transfer });
        target.copy(&source, 0);
        let StepTaken { round, last_version, log_time, .. } = source.take(Step::Freeze { workflow: 1, finished: 0 });
        target.copy(&source, round);
        target.take(Step::Own { workflow: 1, frozen: Frozen { round, last_version, log_time } });
        target
    }

    fn copy(&mut self, source: &Self, round: u32) {
        let mut from = Cursor::Start;
        while from != Cursor::End {
            let answer = source.ask(ShardQuery::Export { workflow: 1, round, chunk: self.log.len() as u32 - 1, from });
            let ShardAnswer::Exported(chunk) = answer else { panic!("{answer:?}") };
            from = chunk.to.clone();
            assert!(matches!(self.send(ShardCommand::Install(chunk)), ShardReply::Taken(Ok(_))));
        }
    }
}

fn replay(kind: &str) -> Shard<later::Note> {
    let mut shard = Shard::default();
    for (index, bytes) in (1..).zip(stored(kind)) {
        shard.command_in(&context(index), Shard::<later::Note>::upgrade_command(SHARD_VERSION, &bytes).unwrap());
    }
    shard
}

#[test]
fn logs_and_snapshots_of_shards_are_written_as_they_were() {
    assert_eq!(Shard::<released::Note>::version_in(5), SHARD_VERSION);
    assert!(pieces(&Writer::filled().shard, SHARD_VERSION) == stored("shard"));
    for (kind, writer) in [("fill", Writer::filled()), ("import", Writer::imported()), ("move", Writer::moved())] {
        assert!(writer.log == stored(kind), "{kind}");
    }
}

#[test]
fn values_rows_and_replies_come_from_a_snapshot_a_log_an_import_and_a_move() {
    for kind in ["shard", "fill", "import", "move"] {
        let mut shard = if kind == "shard" { snapshot(kind, SHARD_VERSION) } else { replay(kind) };
        for (key, expected) in [("ag-text", "hello; rows []; 24 edits"), ("bg-rows", "; rows [1, 5]; 2 edits")] {
            let found = shard.query_in(&context(100), ShardQuery::Get { key: key.into(), query: () });
            assert!(matches!(&found, ShardAnswer::Got { answer, .. } if answer == expected), "{kind}: {found:?}");
        }
        for serial in 1..=SERIALS + 1 {
            let reply = shard.command_in(&context(100), numbered(serial));
            let ShardReply::Ran(ran) = reply else { panic!("{kind}, serial {serial}: {reply:?}") };
            let expected = later::Edited { bytes: 5, edits: serial, stars: 0 };
            assert_eq!((ran.reply, ran.repeated), (expected, serial <= SERIALS), "{kind}");
        }
    }
}

#[test]
fn a_snapshot_and_a_log_have_an_index_and_the_histories_of_each_account() {
    for shard in [snapshot("shard", SHARD_VERSION), replay("fill")] {
        let search = Search {
            key_prefix: "bg".into(),
            index: INDEX,
            end: vec![0xff],
            allows_incomplete: true,
            ..Search::default()
        };
        let query = IndexQuery::Hits { search, limit: 9, query: None };
        let answer = shard.query_in(&context(100), ShardQuery::Index(Box::new(query)));
        let ShardAnswer::Index(answer) = answer else { panic!("{answer:?}") };
        let IndexAnswer::Entries { page: Some(page), .. } = *answer else { panic!("{answer:?}") };
        assert_eq!(Vec::from_iter(page.hits.iter().map(|hit| hit.term())), [b"term"]);

        let query =
            HistoryQuery::Changed { prefix: "bg".into(), after: context(5).log_time(), from: Vec::new(), limit: 9 };
        let answer = shard.query_in(&context(100), ShardQuery::History(Box::new(query)));
        assert_eq!(answer, ShardAnswer::History(Box::new(HistoryAnswer::Changed(vec!["bg-rows".into()], None))));
    }
}

fn policy() -> Policy {
    Policy::builder().shards(1..=4).max_keys_per_shard(1_000).max_bytes_per_shard(64 << 20).build().unwrap()
}

fn rename() -> KeyspacesCommand {
    KeyspacesCommand::Rename { from: draft_name("notes", 0xab), to: "notes".into() }
}

fn with_draft() -> Keyspaces {
    let (mut keyspaces, name) = (Keyspaces::default(), draft_name("notes", 0xab));
    keyspaces.command(KeyspacesCommand::Create { name, type_name: "note".into(), policy: policy(), is_fixed: false });
    keyspaces
}

#[test]
fn a_draft_in_a_snapshot_is_renamed() {
    assert_eq!(Keyspaces::version_in(5), 7);
    let mut keyspaces: Keyspaces = snapshot("keyspaces", 7);
    assert_eq!(final_name(&keyspaces.get(1).unwrap().name), Some("notes"));
    assert_eq!(pieces(&with_draft(), 7), stored("keyspaces"));
    assert_eq!(keyspaces.command(decode(&stored("rename")[0]).unwrap()), KeyspacesReply::Accepted { id: 1 });
    assert_eq!(keyspaces.get(1).unwrap().name, "notes");
    assert_eq!(stored("rename"), [encode_to_vec(&rename()).unwrap()]);
}

async fn start<K: KeyedValue>() -> Kv {
    let (types, identity) = (KeyedTypes::new().with::<K>(), Identity::in_memory_ca().unwrap().issue("n1").unwrap());
    let builder = types.add_to(Fleet::builder("n1")).listen(([127, 0, 0, 1], 0).into()).identity(identity);
    let kv = Kv::start(builder.in_memory().bootstrap_expect(1).start().await.unwrap(), types);
    kv.ready().await;
    kv
}

async fn stop(kv: Kv) {
    kv.shutdown().await;
    kv.fleet().shutdown().await;
}

#[tokio::test]
async fn a_backup_file_is_imported_with_its_policy_values_and_rows() {
    let kv = start::<later::Note>().await;
    assert_eq!(kv.import_keyspace::<later::Note>("notes", &stored("backup")[0][..]).await.unwrap(), 2);
    assert_eq!(kv.keyspace_info("notes").await.unwrap().policy, policy());
    for (key, expected) in [("ag-text", "hello; rows []; 1 edits"), ("bg-rows", "; rows [5]; 1 edits")] {
        assert_eq!(kv.keyspace::<later::Note>("notes").query(key, ()).await.unwrap(), expected);
    }
    stop(kv).await;
}

/// Imported rows get a new generation, so the page with the entries differs. The log `import` pins such pages.
#[tokio::test]
async fn a_backup_file_is_exported_with_the_same_head_and_length() {
    let (kv, mut file) = (start::<released::Note>().await, Vec::new());
    kv.import_keyspace::<released::Note>("notes", &stored("backup")[0][..]).await.unwrap();
    kv.export_keyspace("notes", &mut file).await.unwrap();
    let sample = stored("backup").remove(0);
    // Each page now also has defaults, in lines that older programs skip. That changes two lengths and a checksum.
    let lines = file.split_inclusive(|byte| *byte == b'\n').filter(|line| !line.starts_with(b"\tdefault\t"));
    let file = Vec::from_iter(lines.flatten().copied());
    let parts = |file: &[u8]| ([&file[..19], &file[27..44], &file[48..BACKUP_HEAD_BYTES]].concat(), file.len());
    assert_eq!(parts(&file), parts(&sample));
    stop(kv).await;
}
