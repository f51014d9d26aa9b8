//! Exports and imports of groups.

use std::time::Duration;

use futures_util::future::join;
use raft_fleet::rafted_value::Forms;
use raft_fleet::rafted_value::error::FileError;
use raft_fleet::{Fleet, GroupError, ImportError};
use tokio::io::AsyncReadExt;
use tokio::time::Instant;

use crate::harness::{DEADLINE, Int, World, crash, eventually, info, leader, shutdown_all, simulated};
use crate::initial_values::{Notes, write};

const NOTE_BYTES: usize = 400_000;
/// In virtual time.
const MIN_IMPORT_BYTES_PER_SECOND: u64 = 10_000_000;

fn world(nodes: usize) -> World {
    simulated(nodes as u32, nodes).with(|_, builder| builder.register::<Notes>("notes").unwrap())
}

async fn start_released(world: &World) -> Vec<Fleet> {
    let fleets = world.start_all(0..world.count()).await;
    eventually("the newest forms", || fleets.iter().all(|fleet| fleet.upgrade().forms == Forms::NEWEST)).await;
    fleets
}

async fn fill(fleet: &Fleet, group: &str, notes: u64) {
    fleet.add_group::<Notes>(group, 1).await.unwrap();
    for number in 0..notes {
        write(fleet, group, &format!("{number:10}").repeat(NOTE_BYTES / 10)).await;
    }
}

async fn export(fleet: &Fleet, group: &str) -> Vec<u8> {
    let mut file = Vec::new();
    fleet.group::<Notes>(group).export(&mut file).await.unwrap();
    file
}

async fn import(fleet: &Fleet, group: &str, file: &[u8]) -> Result<(), ImportError> {
    tokio::time::timeout(DEADLINE * 10, fleet.import_group::<Notes>(group, 3, file)).await.unwrap()
}

async fn save_and_restore(notes: u64) {
    let old = world(1);
    let fleets = old.start_all(0..1).await;
    fill(&fleets[0], "g", notes).await;
    let (client, (out, mut pipe)) = (old.connect("app").await, tokio::io::duplex(16 << 10));
    let reading = async {
        let mut file = vec![0_u8; 1_000];
        pipe.read_exact(&mut file).await.unwrap();
        write(&fleets[0], "g", "during the export").await;
        pipe.read_to_end(&mut file).await.unwrap();
        file
    };
    let (bytes, file) = join(client.group::<Notes>("g").export(out), reading).await;
    assert_eq!(bytes.unwrap(), file.len() as u64);
    client.shutdown().await;
    shutdown_all(fleets).await;

    let new = world(3).on_disk();
    let mut fleets = start_released(&new).await;
    let began = Instant::now();
    import(&fleets[1], "copy", &file).await.unwrap();
    let allowed = Duration::from_secs(3 + file.len() as u64 / MIN_IMPORT_BYTES_PER_SECOND);
    assert!(began.elapsed() < allowed, "the import took {:?}", began.elapsed());
    let led = eventually("a leader", || leader(&fleets[1], "copy")).await;
    let led = fleets.iter().position(|fleet| fleet.name().as_str() == led).unwrap();
    crash(fleets.remove(led)).await;
    assert!(export(&fleets[0], "copy").await == file);
    assert_eq!(write(&fleets[1], "copy", "more").await, notes + 1);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_saves_a_group_under_writes_and_a_new_cluster_restores_it_on_a_majority() {
    save_and_restore(3).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn heavy_a_group_of_100_mb_is_saved_under_writes_and_restored() {
    save_and_restore(250).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_import_changes_nothing_and_a_removed_group_comes_back() {
    let world = world(1);
    let fleets = world.start_all(0..1).await;
    let fleet = &fleets[0];
    fill(fleet, "g", 3).await;
    let file = export(fleet, "g").await;
    let mut damaged = file.clone();
    damaged[5_000] ^= 1;
    assert_eq!(import(fleet, "h", &damaged).await, Err(ImportError::File(FileError::Damaged)));
    assert_eq!(import(fleet, "h", &file[..file.len() - 1]).await, Err(ImportError::File(FileError::Truncated)));
    let as_int = fleet.import_group::<Int>("h", 3, &file[..]).await;
    assert!(matches!(as_int, Err(ImportError::File(FileError::OtherType { .. }))), "{as_int:?}");
    assert!(info(fleet, "h").is_none());

    fleet.add_group::<Notes>("small", 1).await.unwrap();
    write(fleet, "small", "one").await;
    import(fleet, "h", &export(fleet, "small").await).await.unwrap();
    assert_eq!(write(fleet, "h", "two").await, 2);
    let exists = GroupError::AlreadyExists { name: "h".into() };
    assert_eq!(import(fleet, "h", &file).await, Err(ImportError::Group(exists)));
    assert_eq!(write(fleet, "h", "three").await, 3);
    fleet.remove_group("g").await.unwrap();
    import(fleet, "g", &file).await.unwrap();
    assert_eq!(write(fleet, "g", "more").await, 4);
    shutdown_all(fleets).await;
}

/// Begins an import, and drops it this long after the cluster has added the group.
async fn interrupt(fleet: &Fleet, group: &str, file: &[u8], after: Duration) {
    let giving_up = async {
        while info(fleet, group).is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tokio::time::sleep(after).await;
    };
    tokio::select! {
        imported = import(fleet, group, file) => imported.unwrap(),
        () = giving_up => {}
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn an_interrupted_import_leaves_the_whole_group_or_none() {
    let world = world(3);
    let mut fleets = start_released(&world).await;
    fill(&fleets[0], "g", 1).await;
    let (file, mut removed) = (export(&fleets[0], "g").await, Vec::new());
    for millis in [0, 40, 150, 600, 10_000] {
        let group = format!("g{millis}");
        interrupt(&fleets[0], &group, &file, Duration::from_millis(millis)).await;
        let serves = fleets[0].group::<Notes>(&group).query(()).await.is_ok();
        if !serves {
            assert!(info(&fleets[0], &group).is_none(), "{group}");
            import(&fleets[0], &group, &file).await.unwrap();
            removed.push(millis);
        }
        assert!(export(&fleets[0], &group).await == file, "{group}");
    }
    assert!(removed.contains(&0) && !removed.contains(&10_000), "{removed:?}");

    interrupt(&fleets[0], "orphan", &file, Duration::ZERO).await;
    crash(fleets.remove(0)).await;
    assert!(fleets[0].group::<Notes>("orphan").query(()).await.is_err());
    eventually("the other nodes remove the group", || info(&fleets[0], "orphan").is_none()).await;
    shutdown_all(fleets).await;
}
