//! Tests of the real engine that need their own process. Each test starts itself again as a child.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::*;

/// The environment variable that gives a child its directory.
const CHILD_DIR: &str = "RAFTED_VALUE_ENGINE_TEST_DIR";

fn child(test: &str, dir: &Path) -> Command {
    let (_, module) = module_path!().split_once("::").unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([&format!("{module}::{test}"), "--exact", "--nocapture"]).env(CHILD_DIR, dir).stdout(Stdio::piped());
    command
}

/// Returns the table if this process is a child.
fn table_of_child() -> Option<Box<dyn Files>> {
    Some(system(std::env::var_os(CHILD_DIR)?.into(), CACHE_BYTES)?.open(TABLE).unwrap())
}

#[test]
fn a_killed_process_leaves_the_old_or_the_new_rows() {
    if let Some(files) = table_of_child() {
        // If the parent ends first, `println` panics.
        for round in round_of(&*files.view()) + 1.. {
            put(&*files, rows_of(round, 50)).unwrap();
            println!("stored {round}");
            if round % 3 == 0 {
                files.compact_all().unwrap();
            }
        }
    }
    with_system_engine(|engine, dir| {
        put(&*engine.create(TABLE).unwrap(), rows_of(0, 50)).unwrap();
        for kill in 0..12 {
            let mut child = child("a_killed_process_leaves_the_old_or_the_new_rows", dir).spawn().unwrap();
            let lines = BufReader::new(child.stdout.take().unwrap()).lines();
            let mut stored = lines.filter_map(|line| line.unwrap().split_once("stored ")?.1.parse::<u32>().ok());
            let first = stored.next();
            thread::sleep(Duration::from_micros(kill * 700));
            child.kill().unwrap();
            child.wait().unwrap();
            let last = stored.last().or(first).unwrap();
            engine.verify(TABLE).unwrap();
            let found = read_all(&*engine.open(TABLE).unwrap().view());
            assert!(found == rows_of(last, 50) || found == rows_of(last + 1, 50));
        }
    });
}

#[test]
fn reads_wait_while_too_many_files_are_open() {
    let Some(files) = table_of_child() else {
        return with_system_engine(|engine, dir| {
            put(&*engine.create(TABLE).unwrap(), rows_of(7, 50)).unwrap();
            let output = child("reads_wait_while_too_many_files_are_open", dir).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            assert_eq!(round_of(&*engine.open(TABLE).unwrap().view()), 8);
        });
    };
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).unwrap();
    assert!(is_transient(&put(&*files, rows_of(8, 50)).unwrap_err()));
    assert!(is_transient(&files.compact_all().unwrap_err()));
    thread::scope(|scope| {
        scope.spawn(|| assert_eq!(round_of(&*files.view()), 7));
        scope.spawn(|| assert!(read_all(&*files.view()) == rows_of(7, 50)));
        thread::sleep(Duration::from_millis(50));
        setrlimit(Resource::Nofile, limit).unwrap();
    });
    put(&*files, rows_of(8, 50)).unwrap();
}

#[test]
fn idle_files_leave_room_for_writes_under_a_low_limit_of_open_files() {
    const LIMIT: u32 = 64;
    let Some(dir) = std::env::var_os(CHILD_DIR) else {
        return with_system_engine(|_, dir| {
            let output =
                child("idle_files_leave_room_for_writes_under_a_low_limit_of_open_files", dir).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        });
    };
    setrlimit(Resource::Nofile, Rlimit { current: Some(LIMIT.into()), ..getrlimit(Resource::Nofile) }).unwrap();
    let files = system(dir.into(), CACHE_BYTES).unwrap().create(TABLE).unwrap();
    for round in 0..LIMIT {
        put(&*files, rows_of(round, 1)).unwrap();
        assert_eq!(round_of(&*files.view()), round);
    }
}
