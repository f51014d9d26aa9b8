//! Finds PostgreSQL and Redis, and builds the command lines that start them. Each server listens only on the given
//! address, and syncs a write to its disk before it answers.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// A program, followed by its arguments.
pub type CommandLine = Vec<OsString>;

/// The folder in which Debian installs PostgreSQL, with a subfolder for each major version.
const DEBIAN_POSTGRES: &str = "/usr/lib/postgresql";
/// A prefix that makes a command line run as the user `nobody`. Unlike `su`, `setpriv` starts no child process, so the
/// command keeps the process id of `setpriv`.
const AS_NOBODY: [&str; 4] = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
const NOBODY: &str = "65534:65534";
/// The number of connections that PostgreSQL allows in addition to those of the client. The suite `searches` uses all.
const SPARE_CONNECTIONS: usize = 16;
/// The chat histories fit into the memory of our nodes, so they must fit into PostgreSQL's cache, too.
const SHARED_BUFFERS: &str = "--shared_buffers=1GB";
const REDIS: &str = "redis-server";

/// Returns whether PostgreSQL can be started. Prints its version, or the reason why it cannot be started. The system
/// user that runs PostgreSQL must be able to reach its data folder. That folder does not exist yet, so the check uses
/// `data`, which must have the same parent folder.
pub fn has_postgres(data: &Path) -> Result<bool> {
    let Some(programs) = postgres_folder() else {
        println!("PostgreSQL is not installed (Debian: postgresql), so the rows have no comparison with it");
        return Ok(false);
    };
    if is_root() && run(&unprivileged(vec!["test".into(), "-e".into(), data.into()])).is_err() {
        println!(
            "PostgreSQL refuses to run as root, and `setpriv` cannot reach {} as the user nobody. For a comparison \
             with PostgreSQL, use another user, or another CARGO_TARGET_DIR",
            data.display()
        );
        return Ok(false);
    }
    println!("  {}", run(&[programs.join("postgres").into(), "--version".into()])?);
    Ok(true)
}

/// Returns whether Redis can be started. Prints its version, or the reason why it cannot be started.
pub fn has_redis() -> Result<bool> {
    if !path_folders().iter().any(|folder| folder.join(REDIS).is_file()) {
        println!("{REDIS} is not on the PATH (Debian: redis-server), so the rows have no comparison with Redis");
        return Ok(false);
    }
    println!("  {}", run(&[REDIS.into(), "--version".into()])?);
    Ok(true)
}

/// Creates a database in the empty folder `data`, and returns the command line of its server. The server keeps the
/// default settings for durability: `fsync` and `synchronous_commit` are on.
pub fn postgres(data: &Path, address: SocketAddr, connections: usize) -> Result<CommandLine> {
    let programs = postgres_folder().context("PostgreSQL is not installed")?;
    give_to_postgres(data)?;
    let mut initdb: CommandLine = vec![programs.join("initdb").into(), "-D".into(), data.into()];
    initdb.extend(["--auth=trust", "--username=postgres", "--no-locale"].map(OsString::from));
    run(&unprivileged(initdb))?;
    postgres_server(data, address, connections)
}

/// Like [`postgres`], but returns the command lines of a primary and its standby. The primary acknowledges a write only
/// after both have synced it.
pub fn postgres_with_standby(data: &Path, addresses: [SocketAddr; 2], connections: usize) -> Result<[CommandLine; 2]> {
    let (original, copy) = (data.join("primary"), data.join("standby"));
    std::fs::create_dir(&original)?;
    give_to_postgres(data)?;
    let mut primary = postgres(&original, addresses[0], connections)?;
    primary.extend(["--synchronous_standby_names=*", "--wal_keep_size=1GB", SHARED_BUFFERS].map(OsString::from));
    // The primary has not started yet, so a plain copy is consistent.
    run(&unprivileged(vec!["cp".into(), "-Rp".into(), original.into(), copy.clone().into()]))?;
    run(&unprivileged(vec!["touch".into(), copy.join("standby.signal").into()]))?;
    let mut standby = postgres_server(&copy, addresses[1], connections)?;
    let (host, port) = (addresses[0].ip(), addresses[0].port());
    standby.push(format!("--primary_conninfo=host={host} port={port} user=postgres").into());
    // A standby that answers queries must allow as many connections as `initdb` did.
    standby.extend([SHARED_BUFFERS, "--hot_standby=off"].map(OsString::from));
    Ok([primary, standby])
}

/// Makes the user that runs PostgreSQL the owner of a folder.
fn give_to_postgres(folder: &Path) -> Result<()> {
    if is_root() { run(&["chown".into(), NOBODY.into(), folder.into()]).map(drop) } else { Ok(()) }
}

fn postgres_server(data: &Path, address: SocketAddr, connections: usize) -> Result<CommandLine> {
    let programs = postgres_folder().context("PostgreSQL is not installed")?;
    let mut server: CommandLine = vec![programs.join("postgres").into(), "-D".into(), data.into()];
    let settings = [
        format!("--listen_addresses={}", address.ip()),
        format!("--port={}", address.port()),
        format!("--max_connections={}", connections + SPARE_CONNECTIONS),
        "--unix_socket_directories=".to_owned(),
    ];
    server.extend(settings.map(OsString::from));
    Ok(unprivileged(server))
}

/// Returns the command line of a Redis server that keeps its data in the folder `data`.
pub fn redis(data: &Path, address: SocketAddr) -> CommandLine {
    let (ip, port) = (address.ip().to_string(), address.port().to_string());
    let mut server: CommandLine = vec![REDIS.into(), "--dir".into(), data.into()];
    server.extend(["--bind", ip.as_str(), "--port", port.as_str()].map(OsString::from));
    server.extend(["--appendonly", "yes", "--appendfsync", "always", "--save", ""].map(OsString::from));
    server
}

/// Returns the folder with PostgreSQL's programs. Searches the `PATH` first, and then Debian's folders, beginning with
/// the newest version.
fn postgres_folder() -> Option<PathBuf> {
    let entries = std::fs::read_dir(DEBIAN_POSTGRES).into_iter().flatten().flatten();
    let mut versions: Vec<u32> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    versions.sort_unstable();
    let debian = versions.into_iter().rev().map(|version| PathBuf::from(format!("{DEBIAN_POSTGRES}/{version}/bin")));
    let mut folders = path_folders().into_iter().chain(debian);
    folders.find(|folder| folder.join("initdb").is_file() && folder.join("postgres").is_file())
}

fn path_folders() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).collect()
}

fn is_root() -> bool {
    run(&["id".into(), "-u".into()]).is_ok_and(|id| id == "0")
}

/// If this process runs as root, changes the command line so that it runs as `nobody`. PostgreSQL refuses to run as
/// root.
fn unprivileged(command: CommandLine) -> CommandLine {
    if is_root() { AS_NOBODY.into_iter().map(OsString::from).chain(command).collect() } else { command }
}

/// Runs a program until it exits, and returns its output.
fn run(command: &[OsString]) -> Result<String> {
    let (program, arguments) = command.split_first().context("the command line is empty")?;
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("{program:?} cannot be started"))?;
    ensure!(output.status.success(), "{command:?} has failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
