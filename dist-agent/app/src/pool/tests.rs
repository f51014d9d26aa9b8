//! Tests the pool's handling of failures, with a shell script as the app.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};

use dist_agent_core::{AgentId, Caller};
use tempfile::TempDir;

use super::*;
use crate::pipes::PipeError;
use crate::protocol::{Action, Answer, CallKind, Read};

/// Unless a method sets another value, it returns the runner's process id.
const APP: &str = r#"
exec 3<"$DIST_AGENT_PIPES/calls" 4>"$DIST_AGENT_PIPES/results"
read -r manifest <manifest || exit
echo "$manifest" >&4
number=0
finish() { printf '{"end":"done","number":%s}\t\t%s\n' $number "$value" >&4; }
while read -r call <&3; do
    number=$((number + 1)) value=$$
    case $call in
        *'"die"'*) exit 9 ;;
        *'"die_once"'*) mkdir died 2>/dev/null && exit 9 ;;
        *'"hang"'*) sleep 60 ;;
        *'"garbage"'*) echo garbage >&4 ;;
        *'"read"'*) echo '{"read":{"len":"lines"}}' >&4; read -r value <&3 ;;
        *'"read_forever"'*) while echo '{"read":{"len":"lines"}}' >&4; do read -r value <&3; done ;;
    esac
    finish
    case $call in *'"last"'*) exit 0 ;; esac
done
"#;
const MANIFEST: &str = "{\"protocol\":1}\n";

#[derive(Default)]
struct TestHost {
    restarts: usize,
    fails: bool,
    panics: bool,
}

impl Host for TestHost {
    fn read(&mut self, _: Vec<Action>, _: Read, answer: &mut Answer) -> Result<(), HandlerError> {
        assert!(!self.panics, "a planted panic");
        answer.head.extend_from_slice(b"[1,\n2]");
        if self.fails { Err(HandlerError::WouldGrow) } else { Ok(()) }
    }

    fn restart(&mut self) {
        self.restarts += 1;
    }
}

fn start(runners: usize, timeout: Option<Duration>) -> (TempDir, Arc<Pool>) {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("manifest"), MANIFEST).unwrap();
    let command = format!("cd '{}' || exit{APP}", folder.path().display());
    (folder, Pool::start(PoolConfig { command, runners, timeout, max_growth_bytes: u64::MAX }).unwrap())
}

fn call_with(pool: &Pool, method: &str, host: &mut TestHost) -> Result<String, CallError> {
    let call = Call {
        kind: CallKind::Command,
        id: &AgentId::of("acme", "chat", "ann").unwrap(),
        method,
        now: 0,
        timer_key: None,
        indexes: 0,
        caller: &Caller::Program,
        rows: &[],
        state: None,
        state_version: 1,
        version: 1,
        floors: None,
        arguments: b"{}",
    };
    match pool.call(&call, host)? {
        Ending::Done(done) => Ok(String::from_utf8(done.value).unwrap()),
        other => panic!("{other:?}"),
    }
}

fn call(pool: &Pool, method: &str) -> Result<String, CallError> {
    call_with(pool, method, &mut TestHost::default())
}

#[track_caller]
fn assert_fails(pool: &Pool, method: &str, expected: &str) {
    let result = call(pool, method);
    assert!(matches!(&result, Err(CallError::Failed(cause)) if cause.contains(expected)), "{result:?}");
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(30), "the condition has stayed false");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn the_last_runner_is_used_again_even_after_an_aborted_call() {
    let (_folder, pool) = start(3, None);
    let first = call(&pool, "id").unwrap();
    assert_eq!(call(&pool, "read").unwrap(), r#"{"ok":[1, 2]}"#);
    let aborted = call_with(&pool, "read", &mut TestHost { fails: true, ..TestHost::default() });
    assert_eq!(aborted, Err(CallError::Aborted(HandlerError::WouldGrow)));
    for _ in 0..3 {
        assert_eq!(call(&pool, "id").unwrap(), first);
    }
    assert_eq!(pool.stats(), Stats { wanted: 3, alive: 3, busy: 0 });
}

#[test]
fn a_call_survives_one_death_and_fails_at_the_second() {
    let ((_folder, pool), mut host) = (start(2, None), TestHost::default());
    call_with(&pool, "die_once", &mut host).unwrap();
    assert_eq!(host.restarts, 1);
    assert_fails(&pool, "die", "died in `chat.die`");
    assert!(matches!(pool.problems()[0], Problem::Lost { count: 3, .. }));
    wait_until(|| pool.stats().alive == 2);
}

#[test]
#[cfg(target_os = "linux")]
fn the_death_of_an_idle_runner_counts_against_no_call() {
    let (_folder, pool) = start(2, None);
    call(&pool, "last").unwrap();
    call(&pool, "die_once").unwrap();
    call(&pool, "last").unwrap();
    wait_until(|| matches!(pool.problems()[..], [Problem::Lost { count: 3, .. }, ..]) && pool.stats().alive == 2);
}

#[test]
fn the_timeout_covers_the_whole_call() {
    let (_folder, pool) = start(2, Some(Duration::from_millis(100)));
    assert_fails(&pool, "hang", "`chat.hang` took longer than 100ms");
    assert_fails(&pool, "read_forever", "took longer");
    assert!(matches!(pool.problems()[0], Problem::Lost { count: 2, .. }));
}

#[test]
fn a_runner_with_an_unfinished_call_is_never_used_again() {
    let (_folder, pool) = start(1, None);
    let first = call(&pool, "id").unwrap();
    assert_fails(&pool, "garbage", "invalid message");
    let second = call(&pool, "id").unwrap();
    let mut host = TestHost { panics: true, ..TestHost::default() };
    assert!(catch_unwind(AssertUnwindSafe(|| call_with(&pool, "read", &mut host))).is_err());
    assert_ne!(second, first);
    assert_ne!(call(&pool, "id").unwrap(), second);
}

#[test]
fn a_changed_app_is_an_outage_until_the_change_is_undone() {
    let (folder, pool) = start(1, None);
    fs::write(folder.path().join("manifest"), "{\"protocol\":1,\"tasks\":[{\"name\":\"new\"}]}\n").unwrap();
    assert!(matches!(call(&pool, "die"), Err(CallError::Unavailable(_))));
    wait_until(|| matches!(pool.problems()[..], [Problem::Down(_), Problem::OtherManifest, ..]));
    assert!(pool.start_task_runner().unwrap_err().contains("restart the node"));
    fs::write(folder.path().join("manifest"), MANIFEST).unwrap();
    wait_until(|| pool.outage().is_none());
    call(&pool, "id").unwrap();
    pool.start_task_runner().unwrap();
    assert!(!pool.problems().contains(&Problem::OtherManifest));
}

#[test]
fn a_failed_start_names_its_cause() {
    for (command, expected) in [
        ("exit 7", "exit status: 7"),
        (r#"echo '{"protocol":1,"error":"no class"}' >"$DIST_AGENT_PIPES/results""#, "cannot start: no class"),
        (r#"echo '{"protocol":1,"x":'$$'}' >"$DIST_AGENT_PIPES/results""#, "different agents"),
    ] {
        let error = Pool::start(PoolConfig {
            command: command.to_owned(),
            runners: 2,
            timeout: None,
            max_growth_bytes: u64::MAX,
        })
        .unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn many_threads_share_few_runners_while_these_are_replaced() {
    let (_folder, pool) = start(2, None);
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for _ in 0..3 {
                    assert_eq!(call(&pool, "read").unwrap(), r#"{"ok":[1, 2]}"#);
                    assert_fails(&pool, "garbage", "invalid message");
                }
            });
        }
    });
    wait_until(|| pool.stats() == Stats { wanted: 2, alive: 2, busy: 0 });
}

/// The hanging call ends only when `sleep`, the runner's child, has released the pipes, too.
#[test]
fn closing_kills_all_process_groups_and_fails_no_command() {
    let ((_folder, pool), began) = (start(1, None), Instant::now());
    let mut tasks = pool.start_task_runner().unwrap();
    std::thread::scope(|scope| {
        let hanging = scope.spawn(|| call(&pool, "hang"));
        wait_until(|| pool.stats().busy == 1);
        pool.close();
        assert!(matches!(hanging.join().unwrap(), Err(CallError::Unavailable(_))));
    });
    assert!(matches!(tasks.receiver.receive(None), Err(PipeError::Closed)));
    assert!(began.elapsed() < Duration::from_secs(50));
}

#[test]
fn an_attached_runner_serves_until_it_closes_its_pipes() {
    let pipes = Pipes::create().unwrap();
    let mut calls = BufReader::new(File::open(pipes.folder().join("calls")).unwrap());
    let mut results = File::options().write(true).open(pipes.folder().join("results")).unwrap();
    let runner = std::thread::spawn(move || {
        results.write_all(MANIFEST.as_bytes()).unwrap();
        calls.read_line(&mut String::new()).unwrap();
        results.write_all(b"{\"end\":\"done\",\"number\":1}\t\t5\n").unwrap();
    });
    let pool = Pool::attach(pipes).unwrap();
    assert_eq!(call(&pool, "id").unwrap(), "5");
    runner.join().unwrap();
    assert!(matches!(call(&pool, "id"), Err(CallError::Unavailable(_))));
    assert!(pool.is_closed());
}
