//! Runs the first `rust` block of each README in a temporary folder, with the dependencies of its first `toml` block.
//!
//! A test changes only the ports, and inserts a hundred times the load after the program's requests. It compiles the
//! program with [`rustc`], which finds a missing dependency, but no missing feature. If `BUILD_WITH_CARGO` is set, as
//! in `cargo xtask dist --check`, cargo builds each program with exactly the features that its README names.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use super::repository;
use crate::outside::{rustc, share_build, target};
use crate::support::{Process, command_of, free_udp};

const TIMEOUT: Duration = Duration::from_secs(180);
/// The time that a reader needs to start the next process by hand.
const START_INTERVAL: Duration = Duration::from_secs(10);

/// The items that the inserted loads use.
const LOAD_ITEMS: &str = "
const LOAD_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// Runs a hundred requests at the same time. All of them must succeed.
async fn hundred<T, E: std::fmt::Debug, R: IntoFuture<Output = Result<T, E>>>(request: impl Fn() -> R) -> Vec<T> {
    use std::task::Poll;
    let mut pending: Vec<_> = (0..100).map(|_| Box::pin(request().into_future())).collect();
    let mut replies = Vec::new();
    std::future::poll_fn(|context| {
        pending.retain_mut(|one| one.as_mut().poll(context).map(|reply| replies.push(reply.unwrap())).is_pending());
        if pending.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    replies
}
";

/// A user's project, beside a clone of the repository.
struct Project {
    parent: TempDir,
    readme: String,
    source: String,
}

impl Project {
    fn of(folder: &str) -> Self {
        let readme = fs::read_to_string(repository().join(folder).join("README.md")).unwrap();
        let project = Self { parent: tempfile::tempdir().unwrap(), source: block(&readme, "rust").to_owned(), readme };
        std::os::unix::fs::symlink(repository(), project.parent.path().join("dist-agent")).unwrap();
        fs::create_dir_all(project.folder().join("src")).unwrap();
        project
    }

    fn folder(&self) -> PathBuf {
        self.parent.path().join("first")
    }

    /// Inserts code after the last line that contains `text`.
    fn insert_after(&mut self, text: &str, code: &str) {
        let found = self.source.rfind(text).unwrap_or_else(|| panic!("the program no longer contains {text:?}"));
        let end = found + self.source[found..].find('\n').unwrap();
        self.source.insert_str(end, &format!("\n{code}"));
        self.source.push_str(LOAD_ITEMS);
    }

    fn build(&self) {
        let (folder, manifest) = (self.folder(), block(&self.readme, "toml"));
        fs::write(folder.join("src/main.rs"), &self.source).unwrap();
        if std::env::var_os("BUILD_WITH_CARGO").is_some() {
            return build_with_cargo(&folder, manifest);
        }
        let manifest: toml::Table = toml::from_str(manifest).unwrap();
        let dependencies = manifest["dependencies"].as_table().unwrap();
        for path in dependencies.values().filter_map(|dependency| dependency.get("path")?.as_str()) {
            assert!(folder.join(path).join("src/lib.rs").exists(), "there is no library in {path}");
        }
        let crates: Vec<_> = dependencies.keys().map(String::as_str).collect();
        compile(rustc(&crates).args(["src/main.rs", "-o", "first"]).current_dir(folder));
    }

    fn start(&self, arguments: &[&str]) -> Process {
        let mut command = command_of(&self.folder().join("first"));
        command.args(arguments).current_dir(self.folder()).env("TMPDIR", self.parent.path());
        Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))
    }

    /// Builds the program, and runs it to its end. Returns its output.
    fn run(&self, arguments: &[&str]) -> String {
        self.build();
        let mut process = self.start(arguments);
        let (status, output) = (process.wait(TIMEOUT), process.read_to_end());
        assert!(status.success(), "{status}\n{output}");
        output
    }
}

/// Returns the first code block in this language.
fn block<'a>(page: &'a str, language: &str) -> &'a str {
    let block = page.split("```").skip(1).step_by(2).find(|block| block.starts_with(language));
    block.unwrap_or_else(|| panic!("the README has no {language} block")).split_once('\n').unwrap().1
}

fn build_with_cargo(folder: &Path, manifest: &str) {
    // The projects share a target directory, so each needs its own name.
    let name = format!("first-{}", rand::random::<u32>());
    let package = format!("[package]\nname = \"{name}\"\nedition = \"2024\"\n\n{manifest}");
    fs::write(folder.join("Cargo.toml"), package).unwrap();
    share_build(&repository(), folder);
    let mut cargo = Command::new(env!("CARGO"));
    testkit::remove_cargo_run_variables(&mut cargo);
    compile(cargo.args(["build", "--offline", "--target-dir"]).arg(target()).current_dir(folder));
    std::os::unix::fs::symlink(target().join("debug").join(name), folder.join("first")).unwrap();
}

fn compile(compiler: &mut Command) {
    let output = compiler.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Runs a program of one process, with `load` after the line that contains `last_line`.
fn run_alone(folder: &str, last_line: &str, load: &str) {
    let mut project = Project::of(folder);
    project.insert_after(last_line, &format!("{load}\nprintln!(\"the load has ended\");"));
    assert!(project.run(&[]).contains("the load has ended"));
}

/// Runs a program on three nodes, and kills and restarts the first one. At each start, the program runs `command`,
/// which adds `step` to the answer of `query`. In the end, the second node must print `last_output`.
fn run_three_nodes(folder: &str, command: &str, query: &str, step: u64, last_output: &str) {
    let mut project = Project::of(folder);
    assert!(project.source.contains("7000 + n"), "{}", project.source);
    let ports = [(); 3].map(|()| free_udp().port());
    project.source = project.source.replace("7000 + n", &format!("{ports:?}[usize::from(n) - 1]"));
    let load = format!(
        r#"println!("ready for the load");
        for _ in std::io::stdin().lines() {{
            hundred(|| {command}.timeout(LOAD_TIMEOUT)).await;
            println!("total {{}}", hundred(|| {query}.timeout(LOAD_TIMEOUT)).await[0]);
        }}"#
    );
    project.insert_after(command, &load);
    project.build();

    let mut nodes = vec![project.start(&["n1"])];
    for name in ["n2", "n3"] {
        std::thread::sleep(START_INTERVAL);
        nodes.push(project.start(&[name]));
    }
    for node in &nodes {
        node.line_with("ready for the load", TIMEOUT);
    }
    assert_eq!(total_after_load(&mut nodes), 303 * step);
    nodes[0].kill();
    assert_eq!(total_after_load(&mut nodes[1..]), 503 * step);
    nodes[0] = project.start(&["n1"]);
    nodes[0].line_with("ready for the load", TIMEOUT);
    assert_eq!(total_after_load(&mut nodes[..1]), 604 * step);
    // At the end of its input, the node continues with the rest of the README's program.
    nodes[1].close_input();
    nodes[1].line_with(last_output, TIMEOUT);
}

/// Runs the load on these nodes at the same time. Returns the answer of the node that has finished its commands last.
fn total_after_load(nodes: &mut [Process]) -> u64 {
    nodes.iter_mut().for_each(|node| node.write_line(""));
    let total = |node: &Process| node.line_with("total ", TIMEOUT)["total ".len()..].parse::<u64>().unwrap();
    nodes.iter().map(total).max().unwrap()
}

#[test]
#[ignore = "long"]
fn of_batched_comm() {
    let load = r#"assert_eq!(hundred(|| n1.call(&greeter, &request, LOAD_TIMEOUT)).await, ["hello ann"; 100]);"#;
    run_alone("batched-comm", "\"hello ann\"", load);
}

#[test]
#[ignore = "long"]
fn of_rafted_value() {
    run_three_nodes(
        "rafted-value",
        r#"queue.command(Command::Push("hello".into()))"#,
        "queue.query(())",
        1,
        "604 waiting",
    );
}

#[test]
#[ignore = "long"]
fn of_raft_fleet() {
    run_three_nodes("raft-fleet", "visits.command(IntCommand::Increment)", "visits.query(())", 1, "604 visits");
}

#[test]
#[ignore = "long"]
fn of_raft_kv() {
    let command = r#"accounts.command("alice", AccountCommand::Deposit(500))"#;
    run_three_nodes("raft-kv", command, r#"accounts.query("alice", ())"#, 500, "302000 cents");
}

#[test]
#[ignore = "long"]
fn of_fleet_workers() {
    let load = r#"assert_eq!(hundred(|| greeters.ask_one("Ann".to_owned())).await, ["hello Ann"; 100]);"#;
    run_alone("raft-fleet/workers", "greeters.ask_one", load);
}

#[test]
#[ignore = "long"]
fn of_quota() {
    let load = r#"
        let now = Instant::now();
        for n in 0..100 {
            let name: &'static str = format!("name-{n}").leak();
            limiter.take_at(name, 2, limiter.rate(), now)?;
            assert_eq!(limiter.take_at(name, 1, limiter.rate(), now), refused);
            let PutOutcome::Created(incarnation) = ledger.put(name, Some(5)) else { unreachable!() };
            let grant = ledger.grant(name, "shard-1", 10, use_by)?;
            assert_eq!(grant.amount, 1);
            ledger.release(name, incarnation, grant.reservation, 0)?;
        }"#;
    run_alone("quota", "ledger.grant", load);
}

#[test]
#[ignore = "long"]
fn of_dist_agent() {
    let load = r#"
        let mut numbers = hundred(|| lobby.say("hi".into())).await;
        numbers.sort();
        assert_eq!(numbers, (1..=100).collect::<Vec<u64>>());
        assert!(hundred(|| lobby.latest()).await.iter().all(|lines| lines.len() == 50));"#;
    run_alone("dist-agent", "lobby.latest()", load);
}

/// This program starts its nodes itself, and the README's session in the console kills one of them.
#[test]
#[ignore = "long"]
fn of_the_repository() {
    let project = Project::of(".");
    let session = block(&project.readme, "text").lines().filter_map(|line| line.strip_prefix("> "));
    let mut script: Vec<_> = session.collect();
    assert!(script.contains(&"kill n1"));
    let requests: Vec<_> = script.iter().copied().filter(|line| line.contains(" room ")).collect();
    script.extend(requests.repeat(100));
    fs::write(project.folder().join("script"), script.join("\n")).unwrap();
    let output = project.run(&["dev", "--base-port", "0", "--script", "script"]);
    assert!(output.lines().any(|line| line == r#"["still here","hi"]"#), "{output}");
    assert!(output.lines().filter_map(|line| line.parse::<u64>().ok()).eq(0..202_u64), "{output}");
}
