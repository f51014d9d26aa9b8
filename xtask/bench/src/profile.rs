//! Draws flame graphs of the measured processes. Linux's `perf` samples their stacks many times per second of CPU time.
//! So a stack's number of samples is proportional to its CPU time.
//!
//! A single thread measures the rows of the result table, one at a time. So the name of the current row can be kept in
//! a thread-local variable, instead of being passed through all functions.

mod shares;

use std::cell::{Cell, RefCell};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use inferno::collapse::{Collapse, perf};
use inferno::flamegraph::{self, color};
use tempfile::TempDir;

use super::options::perf_record;

thread_local! {
    /// The row that is measured; `None` without `--profile`.
    static ROW: RefCell<Option<String>> = const { RefCell::new(None) };
    static WRITTEN: Cell<usize> = const { Cell::new(0) };
}

/// Sets the name of the current row. The names of the next output files begin with it. Nothing is sampled until a name
/// is set.
pub fn name(row: &str) {
    ROW.set(Some(row.to_owned()));
}

/// Returns the number of flame graphs that were written.
pub fn written() -> usize {
    WRITTEN.get()
}

/// Processes of one kind, such as the nodes. They share a flame graph.
pub type Role = (&'static str, Vec<u32>);

/// An ongoing `perf` recording of one measured system. `draw` ends it and writes the flame graphs.
pub struct Sampling(Option<Recording>);

struct Recording {
    perf: Perf,
    data: TempDir,
    name: String,
    roles: Vec<Role>,
}

/// A `perf` process. It exits when its standard input is closed, so it never outlives its parent.
struct Perf(Child);

impl Drop for Perf {
    fn drop(&mut self) {
        // `wait` first closes the child's standard input. An error cannot be reported here.
        let _ = self.0.wait();
    }
}

/// Starts to sample the processes of one measured system, and blocks until `perf` is taking samples. Does nothing
/// without `--profile`.
pub fn start(side: &str, roles: Vec<Role>) -> Result<Sampling> {
    let Some(row) = ROW.with_borrow(Clone::clone) else { return Ok(Sampling(None)) };
    let data = tempfile::tempdir().context("cannot create a folder for samples")?;
    let processes: Vec<_> = roles.iter().flat_map(|(_, processes)| processes).copied().collect();
    let mut command = perf_record();
    command.args(["--pid", &list(&processes), "--output"]).arg(samples(data.path()));
    // `perf` runs this command once sampling has started, and exits when the command exits.
    command.args(["--", "sh", "-c", "echo && exec cat"]);
    let mut perf = Perf(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("cannot run `perf`")?);
    let mut line = String::new();
    BufReader::new(perf.0.stdout.take().context("no output")?).read_line(&mut line)?;
    ensure!(!line.is_empty(), "`perf` cannot take samples; see its output above");
    Ok(Sampling(Some(Recording { perf, data, name: format!("{row} {side}"), roles })))
}

impl Sampling {
    /// Stops sampling. For each role, writes a flame graph and a table of CPU shares.
    pub fn draw(self) -> Result<()> {
        let Some(mut recording) = self.0 else { return Ok(()) };
        let status = recording.perf.0.wait()?;
        ensure!(status.success(), "`perf` has failed ({status}); see its output above");
        for (role, processes) in recording.roles.iter().filter(|(_, processes)| !processes.is_empty()) {
            let stacks = stacks(&samples(recording.data.path()), processes)?;
            draw(&format!("{} {role}", recording.name), &stacks)?;
        }
        Ok(())
    }
}

fn samples(folder: &Path) -> PathBuf {
    folder.join("samples")
}

fn list(processes: &[u32]) -> String {
    processes.iter().map(u32::to_string).collect::<Vec<_>>().join(",")
}

/// Returns the stacks of some processes, with a line for each different stack.
fn stacks(samples: &Path, processes: &[u32]) -> Result<String> {
    let mut command = Command::new("perf");
    // Leave out inlined functions. Resolving their names would take minutes, and needs debug information that this
    // build does not have.
    command.args(["script", "--no-inline", "--fields", "comm,pid,tid,time,event,ip,sym,dso"]);
    command.args(["--pid", &list(processes), "--input"]).arg(samples);
    let mut script = Perf(command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("cannot run `perf`")?);
    let output = BufReader::new(script.0.stdout.take().context("no output")?);
    let mut options = perf::Options::default();
    options.annotate_kernel = true;
    let mut stacks: Vec<u8> = Vec::new();
    perf::Folder::from(options).collapse(output, &mut stacks).context("`perf script` cannot be read")?;
    let status = script.0.wait()?;
    ensure!(status.success(), "`perf script` has failed ({status}); see its output above");
    Ok(String::from_utf8(stacks)?)
}

fn draw(name: &str, stacks: &str) -> Result<()> {
    if stacks.is_empty() {
        println!("  {name}: no samples; a longer round may help (--seconds)");
        return Ok(());
    }
    // Write the graphs to `target/profile`. With `--profile`, cargo builds this executable in a subfolder of that
    // folder.
    let program = std::env::current_exe()?;
    let folder = program.ancestors().nth(2).context("the executable is not in a build folder")?;
    let path = folder.join(file_name(name));
    let mut options = flamegraph::Options::default();
    options.title = name.to_owned();
    // Use different colours for the standard library, for other Rust code, and for code in other languages. A function
    // has the same colour in all graphs.
    options.colors = color::Palette::Multi(color::MultiPalette::Rust);
    options.deterministic = true;
    let mut graph: Vec<u8> = Vec::new();
    flamegraph::from_lines(&mut options, stacks.lines(), &mut graph).context("no flame graph can be drawn")?;
    for (ending, content) in [("svg", graph), ("txt", shares::table(stacks).into())] {
        let path = path.with_extension(ending);
        std::fs::write(&path, content).with_context(|| format!("{} cannot be written", path.display()))?;
    }
    println!("  {}", path.with_extension("svg").display());
    WRITTEN.set(WRITTEN.get() + 1);
    Ok(())
}

/// Returns a file name of lowercase letters, digits and single hyphens: `set-256 Keyspace { shards: 8 } nodes` becomes
/// `set-256-keyspace-shards-8-nodes`.
fn file_name(text: &str) -> String {
    let mut name = String::new();
    let mut last = ' ';
    for letter in text.chars() {
        let begins = letter.is_uppercase() && last.is_lowercase();
        if (begins || !letter.is_alphanumeric()) && !name.ends_with('-') {
            name.push('-');
        }
        if letter.is_alphanumeric() {
            name.extend(letter.to_lowercase());
        }
        last = letter;
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_s_name_needs_no_quotes() {
        assert_eq!(file_name("set-256 Keyspace { shards: 8 } nodes"), "set-256-keyspace-shards-8-nodes");
        assert_eq!(file_name("memory-256-cpu InProcess client"), "memory-256-cpu-in-process-client");
        assert_eq!(file_name("call-1-p50 Ours  server"), "call-1-p50-ours-server");
    }
}
