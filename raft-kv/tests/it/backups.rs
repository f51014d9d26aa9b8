//! Tests the export and import of keyspaces.

use std::cell::Cell;
use std::ops::Bound::{Included, Unbounded};
use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt as _;
use raft_kv::request::IdempotencyKey;
use raft_kv::{BackupError, KeyedTypes, KeyedValue, Kv, KvError, Outcome, Policy, Rows};
use rafted_value::{Context, FaultyDisk, StoreConfig};
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, duplex};
use tokio::time::{sleep, timeout};

use crate::harness::{DEADLINE, World, lists, simulated, start_all, start_all_with, stop, stop_all};
use crate::values::{List, ListCommand, Versions};

const SLOW: Duration = Duration::from_secs(300);
testkit::waits!(SLOW, interval_ms = 20);

/// The keys that a client writes in turn during the export.
const BUSY_KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// The number of rows that one command adds to the key with many rows, and that one query checks.
const ROWS_AT_ONCE: u64 = 1_000;

rafted_value::messages! {
    #[derive(Default)]
    struct Folder { note: String, rows: Rows }
}

impl KeyedValue for Folder {
    const NAME: &'static str = "folder";
    const PARKS: bool = true;
    /// The size of the note, and the number and the size of the rows to add.
    type Command = (u32, u64, u32);
    type Reply = u64;
    /// The first row to check, and the size of a row.
    type Query = (u64, u32);
    /// The size of the note, and the number of checked rows that have the right content.
    type Answer = (u32, u64);

    fn rows(&self) -> Option<&Rows> {
        Some(&self.rows)
    }

    fn rows_mut(&mut self) -> Option<&mut Rows> {
        Some(&mut self.rows)
    }

    fn size(&self) -> u64 {
        self.note.len() as u64
    }

    fn command_in(
        context: &Context<'_>,
        current: Option<&Self>,
        key: &str,
        command: Self::Command,
    ) -> Outcome<Self, u64> {
        let (note_bytes, count, bytes) = command;
        let mut rows = current.map(|folder| folder.rows.clone()).unwrap_or_default();
        let mut mails = rows.open(context, key, "mails");
        let total = mails.len() + count;
        for name in (mails.len()..total).map(u64::to_be_bytes) {
            mails.put(&name, &row(key, &name, bytes)).unwrap();
        }
        rows.store(context, "mails", mails).unwrap();
        Outcome::set(Self { note: "n".repeat(note_bytes as usize), rows }, total)
    }

    fn query_in(&self, context: &Context<'_>, key: &str, (first, bytes): Self::Query) -> Self::Answer {
        let (mails, first) = (self.rows.open(context, key, "mails"), first.to_be_bytes());
        let checked = mails.range(Included(&first[..]), Unbounded).take(ROWS_AT_ONCE as usize);
        let right = checked.filter(|(name, content)| content[..] == row(key, name, bytes)[..]).count();
        (self.note.len() as u32, right as u64)
    }

    fn command(_: Option<&Self>, _: &str, _: Self::Command) -> Outcome<Self, u64> {
        unreachable!()
    }

    fn query(&self, _: &str, _: Self::Query) -> Self::Answer {
        unreachable!()
    }
}

fn row(key: &str, name: &[u8], bytes: u32) -> Vec<u8> {
    let pattern = [key.as_bytes(), name].concat();
    pattern.repeat(bytes as usize / pattern.len() + 1)
}

fn policy(shards: u32) -> Policy {
    Policy::builder().shards(shards..=shards).build().unwrap()
}

async fn names(kv: &Kv) -> Vec<String> {
    kv.keyspaces().await.unwrap().into_iter().map(|keyspace| keyspace.name).collect()
}

async fn until_split(kv: &Kv, name: &str, shards: u32) {
    WAIT.until("the split ends", async || kv.keyspace_info(name).await.is_ok_and(|info| info.shards == shards)).await;
}

/// The content of a keyspace.
struct Load {
    keys: u64,
    /// The command that writes each of these keys.
    each: (u32, u64, u32),
    /// The number of rows under the key `many`.
    many_rows: u64,
    /// The size of the value of the key `large`.
    large_bytes: u32,
    memory_bytes: u64,
    shards: u32,
}

impl Load {
    /// Returns the size of the backup.
    async fn round_trip(&self, new_world: fn(usize) -> World) -> u64 {
        let (file, memory) = (tempfile::NamedTempFile::new().unwrap(), self.memory_bytes);
        for is_source in [true, false] {
            let store = move || StoreConfig::default().with_memory_bytes(memory);
            let world = new_world(1).on_disk().with(move |_, builder| builder.store_config(store()));
            let kv = start_all_with(&world, || KeyedTypes::new().with::<Folder>()).await.remove(0);
            if is_source {
                self.fill(&kv).await;
                self.export(&kv, file.path()).await;
            } else {
                self.import(&kv, file.path()).await;
                self.check(&kv).await;
            }
            stop(kv).await;
        }
        file.path().metadata().unwrap().len()
    }

    async fn fill(&self, kv: &Kv) {
        let mail = kv.create_keyspace::<Folder>("mail", policy(self.shards)).timeout(SLOW).await.unwrap();
        let write = |key: &str, command: (u32, u64, u32)| mail.command(key, command).timeout(SLOW).into_future();
        let writes = futures_util::stream::iter(0..self.keys).map(|key| write(&format!("k{key}"), self.each));
        for reply in writes.buffered(4).collect::<Vec<_>>().await {
            assert_eq!(reply, Ok(self.each.1));
        }
        for _ in 0..self.many_rows / ROWS_AT_ONCE {
            write("many", (0, ROWS_AT_ONCE, 200)).await.unwrap();
        }
        write("large", (self.large_bytes, 1, 8)).await.unwrap();
        for key in BUSY_KEYS {
            write(key, (0, 0, 0)).await.unwrap();
        }
        if cfg!(feature = "disk") {
            let has_parked = |shard: &raft_kv::LedShard<Folder>| {
                shard.read(|shard, _| (shard.iter().count() as u64) < shard.stats().keys) == Some(true)
            };
            eventually("keys are parked", || kv.led_shards::<Folder>("mail").iter().any(has_parked)).await;
        }
    }

    async fn export(&self, kv: &Kv, file: &Path) {
        let (mail, is_done) = (kv.keyspace::<Folder>("mail"), Cell::new(false));
        let (out, mut pipe) = duplex(64 << 10);
        let write = async {
            for key in BUSY_KEYS.into_iter().cycle().take_while(|_| !is_done.get()) {
                mail.command(key, (0, 1, 8)).timeout(SLOW).await.unwrap();
                // Limit the rate, which also lets virtual time advance.
                sleep(Duration::from_millis(10)).await;
            }
        };
        let save = async {
            let mut file = File::create(file).await.unwrap();
            copy(&mut (&mut pipe).take(10_000), &mut file).await.unwrap();
            // The backup must have neither these changes, nor the keys of the split twice.
            for key in ["many", "large", "late"] {
                mail.command(key, (1, 1, 200)).timeout(SLOW).await.unwrap();
            }
            kv.set_policy("mail", policy(self.shards + 1)).timeout(SLOW).await.unwrap();
            copy(&mut pipe, &mut file).await.unwrap();
            is_done.set(true);
        };
        let (keys, (), ()) = tokio::join!(kv.export_keyspace("mail", out), write, save);
        assert_eq!(keys.unwrap(), self.keys + 8);
        until_split(kv, "mail", self.shards + 1).await;
    }

    async fn import(&self, kv: &Kv, file: &Path) {
        let (mut pipe, input) = duplex(64 << 10);
        let feed = async move {
            let half = file.metadata().unwrap().len() / 2;
            let mut file = File::open(file).await.unwrap();
            copy(&mut (&mut file).take(half), &mut pipe).await.unwrap();
            let draft = names(kv).await.remove(0);
            assert_eq!(kv.keyspace_info(&draft).await.unwrap().policy, policy(self.shards));
            kv.set_policy(&draft, policy(self.shards + 1)).timeout(SLOW).await.unwrap();
            until_split(kv, &draft, self.shards + 1).await;
            copy(&mut file, &mut pipe).await.unwrap();
            drop(pipe);
        };
        let (keys, ()) = tokio::join!(async { kv.import_keyspace::<Folder>("copy", input).await.unwrap() }, feed);
        assert_eq!(keys, self.keys + 8);
    }

    async fn check(&self, kv: &Kv) {
        let mail = kv.keyspace::<Folder>("copy");
        let read = |key: &str, first: u64, bytes: u32| mail.query(key, (first, bytes)).timeout(SLOW);
        for key in 0..self.keys {
            assert_eq!(read(&format!("k{key}"), 0, self.each.2).await, Ok((self.each.0, self.each.1)), "{key}");
        }
        for first in (0..=self.many_rows).step_by(ROWS_AT_ONCE as usize) {
            assert_eq!(read("many", first, 200).await, Ok((0, ROWS_AT_ONCE.min(self.many_rows - first))), "{first}");
        }
        assert_eq!(read("large", 0, 8).await, Ok((self.large_bytes, 1)));
        assert!(matches!(read("late", 0, 200).await, Err(KvError::KeyNotFound { .. })));
        let mut counts = Vec::new();
        for key in BUSY_KEYS {
            counts.push(mail.command(key, (0, 1, 8)).timeout(SLOW).await.unwrap());
        }
        assert!(counts.iter().rev().is_sorted() && counts[0] - counts[5] <= 1, "not of one moment: {counts:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_keyspace_with_rows_is_saved_at_one_moment_and_restored_while_shards_split() {
    let load = Load {
        keys: 30,
        each: (20_000, 3, 100),
        many_rows: 3_000,
        large_bytes: 1_200_000,
        memory_bytes: 1 << 20,
        shards: 2,
    };
    assert!(load.round_trip(simulated).await > 2_400_000);
}

#[cfg(all(feature = "disk", target_os = "linux"))]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn heavy_a_gigabyte_is_saved_and_restored_in_bounded_memory() {
    const ALONE: &str = "RAFT_KV_TEST_RUNS_ALONE";
    // Use a new process, so that the memory of other tests does not count.
    if std::env::var_os(ALONE).is_none() {
        let mut test = std::process::Command::new(std::env::current_exe().unwrap());
        test.args(["backups::heavy_", "--ignored", "--nocapture"]).env(ALONE, "1");
        assert!(test.status().unwrap().success());
        return;
    }
    let load = Load {
        keys: 2_000,
        each: (40_000, 27, 16_000),
        many_rows: 300_000,
        large_bytes: 9 << 20,
        memory_bytes: 64 << 20,
        shards: 8,
    };
    let file_bytes = load.round_trip(World::real).await;
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak_kib: u64 = status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap();
    println!("the backup has {} MiB; the peak memory was {} MiB", file_bytes >> 20, peak_kib >> 10);
    assert!(file_bytes > 1_000_000_000 && (peak_kib >> 10) < 600);
}

/// Creates the keyspace `lists` with one key, and returns its backup.
async fn saved_list(kv: &Kv) -> Vec<u8> {
    let mut file = Vec::new();
    kv.create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    lists(kv)
        .command("a", ListCommand::Append(7))
        .run_once(IdempotencyKey::numbered("web", 1).with_fingerprint(1))
        .await
        .unwrap();
    lists(kv)
        .command("a", ListCommand::Append(8))
        .run_once(IdempotencyKey::from("order").with_fingerprint(2))
        .await
        .unwrap();
    assert_eq!(kv.export_keyspace("lists", &mut file).await.unwrap(), 1);
    file
}

#[tokio::test(start_paused = true)]
async fn a_cut_damaged_or_foreign_backup_changes_nothing() {
    let kv = start_all(&simulated(1)).await.remove(0);
    let file = saved_list(&kv).await;
    for at in [0, 30, file.len() / 2, file.len() - 1] {
        let mut damaged = file.clone();
        damaged[at] ^= 1;
        for input in [&file[..at], &damaged[..]] {
            let refused = kv.import_keyspace::<List>("copy", input).await;
            assert!(matches!(refused, Err(BackupError::File(_))), "byte {at}: {refused:?}");
            assert_eq!(names(&kv).await, ["lists"]);
        }
    }
    assert!(matches!(kv.import_keyspace::<Versions>("copy", &file[..]).await, Err(BackupError::NotRestorable(_))));
    assert!(matches!(kv.import_keyspace::<List>("lists", &file[..]).await, Err(BackupError::AlreadyExists(_))));
    assert_eq!(names(&kv).await, ["lists"]);
    stop(kv).await;
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_import_shows_nothing_and_can_be_repeated() {
    let nodes = start_all(&simulated(3)).await;
    let (file, copied) = (saved_list(&nodes[0]).await, nodes[1].keyspace::<List>("copy"));
    for gives_up in [true, false] {
        let (mut pipe, input) = duplex(file.len());
        pipe.write_all(&file[..file.len() - 1]).await.unwrap();
        let kv = nodes[0].clone();
        let stuck = tokio::spawn(async move { kv.import_keyspace::<List>("copy", input).await });
        let has_key = async || {
            let first = names(&nodes[1]).await.remove(0);
            first.starts_with("copy~import-") && nodes[1].keyspace::<List>(&first).query("a", ()).await.is_ok()
        };
        WAIT.until("the draft has the key", has_key).await;
        assert!(matches!(copied.query("a", ()).await, Err(KvError::KeyspaceNotFound { .. })));
        if gives_up {
            stuck.abort();
            WAIT.until("the draft is deleted", async || names(&nodes[1]).await == ["lists"]).await;
        } else {
            // For another node, the stuck import looks like that of a dead process.
            assert_eq!(nodes[2].import_keyspace::<List>("copy", &file[..]).await.unwrap(), 1);
            assert_eq!(names(&nodes[1]).await, ["copy", "lists"]);
            drop(pipe);
            assert!(within("the first import ends", stuck).await.unwrap().is_err());
        }
    }
    // The retries of saved requests do not run again.
    assert_eq!(
        copied
            .command("a", ListCommand::Append(7))
            .run_once(IdempotencyKey::numbered("web", 1).with_fingerprint(1))
            .await,
        Ok(1)
    );
    assert_eq!(
        copied.command("a", ListCommand::Append(8)).run_once(IdempotencyKey::from("order").with_fingerprint(2)).await,
        Ok(2)
    );
    assert_eq!(copied.query("a", ()).await, Ok(vec![7, 8]));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_export_and_an_import_continue_after_another_node_has_crashed() {
    let mut nodes = start_all(&simulated(3)).await;
    let (kv, mut file) = (nodes.remove(0), Vec::<u8>::new());
    let source = kv.create_keyspace::<List>("lists", policy(3)).timeout(DEADLINE).await.unwrap();
    for key in 0..20_u32 {
        source.command(&key.to_string(), ListCommand::Append(key)).await.unwrap();
    }
    kv.export_keyspace("lists", &mut file).await.unwrap();
    let ((out, mut from), (mut to, input)) = (duplex(16), duplex(16));
    let relay = async {
        copy(&mut (&mut from).take(file.len() as u64 / 3), &mut to).await.unwrap();
        let both = names(&kv).await;
        assert_eq!(both.len(), 2, "the draft exists");
        nodes.sort_by_key(|node| both.iter().map(|name| node.led_shards::<List>(name).len()).sum::<usize>());
        let busiest = nodes.pop().unwrap();
        busiest.shutdown().await;
        testkit::fleet::crash(busiest.fleet().clone()).await;
        copy(&mut from, &mut to).await.unwrap();
        to.shutdown().await.unwrap();
    };
    let export = async { kv.export_keyspace("lists", out).await.unwrap() };
    let import = async { kv.import_keyspace::<List>("copy", input).await.unwrap() };
    assert_eq!(tokio::join!(export, import, relay), (20, 20, ()));
    for key in 0..20_u32 {
        assert_eq!(kv.keyspace::<List>("copy").query(&key.to_string(), ()).timeout(DEADLINE).await, Ok(vec![key]));
    }
    nodes.push(kv);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_export_to_a_full_output_fails_and_lets_shards_split_again() {
    let kv = start_all(&simulated(1)).await.remove(0);
    let mut room = saved_list(&kv).await;
    let failed = kv.export_keyspace("lists", std::io::Cursor::new(&mut room[50..])).await;
    assert!(matches!(failed, Err(BackupError::Write(_))), "{failed:?}");
    kv.set_policy("lists", policy(2)).timeout(DEADLINE).await.unwrap();
    timeout(raft_kv::CHECKPOINT_KEPT_FOR / 2, until_split(&kv, "lists", 2)).await.unwrap();
    stop(kv).await;
}

/// Adds keys until the node has refused one for a minute.
async fn fill_log(kv: &Kv) {
    for number in 0..10_000 {
        let write = async {
            while lists(kv).command(&format!("{number:0250}"), ListCommand::Append(1)).await.is_err() {
                sleep(Duration::from_secs(1)).await;
            }
        };
        if timeout(DEADLINE, write).await.is_err() {
            return;
        }
    }
    panic!("the log never became full");
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn an_import_that_a_full_disk_has_stopped_shows_nothing_and_can_be_repeated() {
    let disk = FaultyDisk::default();
    let store = StoreConfig::default().with_faulty_disk(disk.clone(), 64 << 10);
    let world = simulated(1).on_disk().with(move |_, builder| builder.store_config(store.clone()));
    let kv = start_all(&world).await.remove(0);
    let (file, (mut pipe, input)) = (saved_list(&kv).await, duplex(16));
    let feed = async {
        // The last page, which has the requests, ends after the disk has become full.
        let (first, rest) = file.split_at(file.len() - 60);
        pipe.write_all(first).await.unwrap();
        disk.set_capacity(Some(0));
        fill_log(&kv).await;
        // The import may end before it has read everything.
        let _ = pipe.write_all(rest).await;
        pipe.shutdown().await.unwrap();
    };
    let (failed, ()) = tokio::join!(kv.import_keyspace::<List>("copy", input), feed);
    assert!(matches!(failed, Err(BackupError::Kv(_))), "{failed:?}");
    disk.set_capacity(None);
    WAIT.until("commands run again", async || lists(&kv).command("b", ListCommand::Append(1)).await.is_ok()).await;
    let copied = kv.keyspace::<List>("copy");
    assert!(matches!(copied.query("a", ()).await, Err(KvError::KeyspaceNotFound { .. })));
    assert_eq!(kv.import_keyspace::<List>("copy", &file[..]).await.unwrap(), 1);
    assert_eq!(names(&kv).await, ["copy", "lists"]);
    assert_eq!(copied.query("a", ()).await, Ok(vec![7, 8]));
    stop(kv).await;
}

#[tokio::test(start_paused = true)]
async fn each_page_may_be_written_twice_over_existing_rows() {
    let kv = start_all_with(&simulated(1), || KeyedTypes::new().with::<Folder>()).await.remove(0);
    let mail = kv.create_keyspace::<Folder>("mail", policy(1)).timeout(DEADLINE).await.unwrap();
    mail.command("k", (1, 30, 10_000)).await.unwrap();
    let checkpoint = kv.take_checkpoint(Vec::new(), SLOW).timeout(DEADLINE).await.unwrap().unwrap();
    mail.command("k", (2, 1, 10_000)).await.unwrap();
    let (mut position, mut seen) = (Some(Vec::<u8>::new()), Vec::new());
    while let Some(from) = position {
        let (bytes, keys, next) = kv.export_page("mail", checkpoint.id, &from, DEADLINE).await.unwrap();
        let page = kv.check_page(&bytes).unwrap();
        for _ in 0..2 {
            let done = kv.import_page("mail", &page, true, DEADLINE).await.unwrap();
            assert_eq!((done.restored, done.failed.first()), (keys, None));
            seen.push(mail.query("k", (0, 10_000)).await.unwrap());
        }
        position = next;
    }
    seen.dedup();
    assert_eq!(seen, [(2, 31), (1, 30)]);
    stop(kv).await;
}
