//! Few or many calls at once in one process that uses the Python or the TypeScript client. The programs that make the
//! calls are in the folder `clients` of the benchmarks.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::run::{Aim, Baseline, Run};
use crate::child::{Peer, number};
use crate::cluster::Side;
use crate::protocols::Role;

const CALLS: u64 = 10_000;
const CALLERS: u64 = 250;
/// The folder of the clients in the repository.
const CLIENTS: &str = "dist-agent/clients";

/// The loads whose CPU time is compared: the row, the name of the earlier client's figure, the load, and its callers.
const COMPARED: [(&str, &str, &str, u64); 4] = [
    ("sync-cpu", "the earlier sync client", "sync", 1),
    ("alone-cpu", "the earlier client alone", "callers", 1),
    ("queries-cpu", "the earlier client's queries", "queries", 8),
    ("cpu", "the earlier client", "callers", CALLERS),
];

const fn compared(at: usize, at_most: f64) -> Aim {
    Aim::new(COMPARED[at].0, "us per call").against(Baseline::Figure(COMPARED[at].1)).at_most(at_most)
}

/// Only Python has a sync client.
pub const TYPESCRIPT_AIMS: &[Aim] = AIMS.split_at(1).1;
pub const AIMS: &[Aim] = &[
    compared(0, 0.45),
    compared(1, 0.45),
    compared(2, 0.45),
    compared(3, 0.2),
    Aim::new("spread", "s"),
    Aim::new("spread-failed", "calls").at_most(0.0),
    Aim::new("budget", "s"),
    Aim::new("budget-failed", "calls").at_most(0.0),
];

#[derive(Clone, Copy, PartialEq)]
pub enum Language {
    Python,
    TypeScript,
}

pub async fn measure(run: &mut Run, language: Language) -> Result<()> {
    let (folder, root) = (tempfile::tempdir()?, benchmarks().join("../.."));
    let (folder, commit) = (folder.path(), run.options.tenfold.earlier_clients.as_str());
    let archive = folder.join("clients.tar");
    execute(
        Command::new("git").current_dir(&root).args(["archive", "--output"]).arg(&archive).args([commit, CLIENTS]),
    )?;
    execute(Command::new("tar").current_dir(folder).arg("-xf").arg(&archive))?;
    let earlier = language.prepare(&folder.join(CLIENTS), &folder.join("earlier"))?;
    let current = language.prepare(&root.join(CLIENTS), &folder.join("current"))?;

    let (cluster, _) = run.start(Side::HttpDurable)?;
    let nodes: Vec<_> = cluster.client_addresses().iter().map(|address| format!("http://{address}")).collect();
    let (calls, seconds) = (run.count(CALLS), run.options.seconds);
    let call = |client: &Path, load: &str, count: u64| {
        let mut command = language.command(client);
        command.args([load, &count.to_string(), &seconds.to_string()]).args(&nodes);
        let answer = Peer::run(&mut command, Role::Client)?.json()?;
        println!("  {load}, {count} at once: {answer}");
        anyhow::Ok(answer)
    };
    for (row, baseline, load, callers) in COMPARED.into_iter().skip(usize::from(language == Language::TypeScript)) {
        let callers = if callers == CALLERS { run.count(callers) } else { callers };
        for (name, client) in [(baseline, &earlier), (row, &current)] {
            run.figures.set(name, number(&call(client, load, callers)?, "cpu_us")?);
        }
    }
    for (load, failed) in [("spread", "spread-failed"), ("budget", "budget-failed")] {
        let answer = call(&current, load, calls)?;
        run.figures.set(load, number(&answer, "seconds")?);
        run.figures.set(failed, number(&answer, "failed")?);
    }
    Ok(())
}

impl Language {
    /// Returns the folder from which this language's client can be imported. `clients` has the sources of both clients.
    /// The TypeScript client is compiled into `built`.
    fn prepare(self, clients: &Path, built: &Path) -> Result<PathBuf> {
        match self {
            Language::Python => Ok(clients.join("python/src")),
            Language::TypeScript => {
                let mut tsc = Command::new("tsc");
                execute(
                    tsc.args(["--noCheck", "--project"]).arg(clients.join("typescript")).arg("--outDir").arg(built),
                )?;
                std::fs::write(built.join("package.json"), r#"{"type":"module"}"#)?;
                Ok(built.to_owned())
            }
        }
    }

    /// Returns the command that makes calls with the client in this folder.
    fn command(self, client: &Path) -> Command {
        let (program, script) = match self {
            Language::Python => ("python3", "clients/calls.py"),
            Language::TypeScript => ("node", "clients/calls.mjs"),
        };
        let mut command = Command::new(program);
        command.arg(benchmarks().join(script)).arg(client);
        command
    }
}

fn benchmarks() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn execute(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("cannot start {command:?}; is the program on the PATH?"))?;
    ensure!(status.success(), "{command:?} has ended with {status}");
    Ok(())
}
