//! Skews the wall clocks of individual nodes, and makes their disks appear full. A small C library, loaded into each
//! node with `LD_PRELOAD`, intercepts the calls that read the system clock or write a file.
//!
//! The node's executable needs no change, so the test can run the same executable that users get. This works only on
//! Linux, and needs a C compiler.

use std::{
    fs::{self, OpenOptions},
    io::{Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

const SOURCE: &str = include_str!("machines/preload.c");

/// The adjustable clocks and disks of a cluster's nodes. Each node's settings are in a file in `directory`.
#[derive(Clone, Debug)]
pub struct Machines {
    directory: PathBuf,
    library: PathBuf,
}

/// The 64-bit numbers in a node's file, in the order of the library's `struct shared`.
#[derive(Clone, Copy)]
enum Field {
    AheadMillis,
    ClockReads,
    IsDiskFull,
    RefusedLogWrites,
}

impl Machines {
    /// Compiles the library. Returns an error if the system is not Linux, or if the compilation fails.
    pub fn new(directory: &Path) -> Result<Machines> {
        ensure!(cfg!(target_os = "linux"), "these faults work only on Linux");
        let (source, library) = (directory.join("preload.c"), directory.join("preload.so"));
        fs::write(&source, SOURCE).with_context(|| format!("cannot write {}", source.display()))?;
        let mut compiler = Command::new(std::env::var_os("CC").unwrap_or_else(|| "cc".into()));
        compiler.args(["-shared", "-fPIC", "-O2", "-o"]).arg(&library).arg(&source).arg("-ldl");
        let built = compiler.output().context("cannot run the C compiler")?;
        ensure!(built.status.success(), "the C compiler failed: {}", String::from_utf8_lossy(&built.stderr).trim());
        Ok(Machines { directory: directory.to_owned(), library })
    }

    /// Returns the environment variables for a node's process.
    pub fn environment(&self, node: &str) -> [(String, String); 2] {
        let value = |path: &Path| path.display().to_string();
        [("LD_PRELOAD".into(), value(&self.library)), ("XTASK_MACHINE".into(), value(&self.file(node)))]
    }

    /// Sets a node's clock `millis` ms ahead of the real time. A negative value sets the clock behind.
    pub fn set_ahead(&self, node: &str, millis: i64) -> Result<()> {
        self.write(node, Field::AheadMillis, millis)
    }

    /// Whether the node has read the time through the library. A statically linked executable never does.
    pub fn is_loaded_by(&self, node: &str) -> bool {
        self.read(node, Field::ClockReads) > 0
    }

    /// Makes a node's disk appear full, or gives it space again.
    pub fn set_disk_full(&self, node: &str, is_full: bool) -> Result<()> {
        self.write(node, Field::IsDiskFull, is_full.into())
    }

    /// Returns how often a node could not extend its write-ahead log, because its disk appeared full.
    pub fn refused_log_writes(&self, node: &str) -> i64 {
        self.read(node, Field::RefusedLogWrites)
    }

    fn write(&self, node: &str, field: Field, value: i64) -> Result<()> {
        let path = self.file(node);
        let written = OpenOptions::new().write(true).open(&path).and_then(|mut file| {
            file.seek(SeekFrom::Start((field as usize * size_of::<i64>()) as u64))?;
            file.write_all(&value.to_ne_bytes())
        });
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns 0 if the node has not created its file.
    fn read(&self, node: &str, field: Field) -> i64 {
        let bytes = fs::read(self.file(node)).unwrap_or_default();
        bytes.as_chunks().0.get(field as usize).map_or(0, |bytes| i64::from_ne_bytes(*bytes))
    }

    fn file(&self, node: &str) -> PathBuf {
        self.directory.join(format!("{node}.machine"))
    }
}

#[cfg(all(test, target_os = "linux"))]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::{SystemTime, UNIX_EPOCH};

    use super::*;

    #[test]
    fn a_program_reads_the_clock_that_was_set_for_it() {
        let directory = tempfile::tempdir().unwrap();
        let machines = Machines::new(directory.path()).unwrap();
        let date = || {
            let output = Command::new("date").arg("+%s%3N").envs(machines.environment("n1")).output().unwrap();
            let millis: i64 = String::from_utf8(output.stdout).unwrap().trim().parse().unwrap();
            millis - SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64
        };
        assert!(!machines.is_loaded_by("n1"));
        assert!(date().abs() < 10_000);
        assert!(machines.is_loaded_by("n1"));
        for ahead in [3_600_000, -86_400_500, 999] {
            machines.set_ahead("n1", ahead).unwrap();
            let off = date() - ahead;
            assert!(off.abs() < 10_000, "{ahead}: {off}");
        }
    }
}
