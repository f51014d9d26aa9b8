//! The state that the phases share, and their results. Each result is printed as soon as it is known.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use tempfile::TempDir;

use super::data::Data;
use super::servers::{Memory, Servers};
use super::writes::Writes;
use crate::load::percentiles;
use crate::options::Options;
use crate::row::{Rounds, Row, Target};

pub struct Run<'a> {
    pub options: &'a Options,
    /// The program that is measured.
    pub program: PathBuf,
    pub data: Data,
    /// The folder with the backup, and the data that the backup must contain.
    pub backup: Option<(TempDir, Data)>,
    pub restarts_with_a_tenth: Rounds,
    pub rows: Vec<Row>,
    pub ended_nodes: usize,
    pub failures: usize,
}

impl<'a> Run<'a> {
    pub fn new(options: &'a Options) -> Result<Self> {
        Ok(Run {
            options,
            program: options.disk.program.as_ref().map_or_else(std::env::current_exe, std::path::absolute)?,
            data: Data::mixed(options.tenfold.size),
            backup: None,
            restarts_with_a_tenth: Rounds::default(),
            rows: Vec::new(),
            ended_nodes: 0,
            failures: 0,
        })
    }

    /// Starts an empty cluster.
    pub fn start(&self, program: &Path, memory: Memory) -> Result<Servers> {
        Servers::start(&self.options.disk, program, memory)
    }

    /// Scales a number by `--size`.
    pub fn count(&self, full: u64) -> u64 {
        (full * self.options.tenfold.size).div_ceil(100)
    }

    /// Returns a multiple of `--seconds`.
    pub fn time(&self, multiple: f64) -> Duration {
        Duration::from_secs_f64(self.options.seconds * multiple)
    }

    pub fn fail(&mut self, name: &str, error: &anyhow::Error) {
        println!("  FAILED: {name}: {error:#}");
        self.failures += 1;
    }

    pub fn add(&mut self, row: Row) {
        let versus = match &row.versus {
            Some((baseline, Some(ratio))) => format!(", {ratio:.2} times {baseline}"),
            _ => String::new(),
        };
        let verdict = row.is_met().map_or("", |is_met| if is_met { " (met)" } else { " (MISSED)" });
        println!("  {}: {:.2} {}{versus}{verdict}", row.name, row.value, row.unit);
        self.rows.push(row);
    }

    pub fn figure(&mut self, name: &str, unit: &'static str, value: f64, target: Option<Target>) {
        self.add(Row::alone(name.to_owned().leak(), unit, &single(value), target));
    }

    pub fn ratio(&mut self, name: &str, unit: &'static str, value: f64, other: (&str, f64), target: Option<Target>) {
        self.add(Row::against(name.to_owned().leak(), unit, &single(value), (other.0, &single(other.1)), target));
    }

    /// Adds a row that must be 0.
    pub fn faults(&mut self, name: &str, unit: &'static str, count: u64) {
        self.figure(name, unit, count as f64, Some(Target::AtMost(0.0)));
    }

    /// Adds the rows of an operation that ran under writes. Returns the operation's error, if it has failed.
    pub fn operation(&mut self, name: &str, took: Result<Duration>, writes: &Writes) -> Result<()> {
        self.figure(name, "s", took.as_ref().map_or(f64::NAN, Duration::as_secs_f64), None);
        let latencies = percentiles(writes.acknowledged.iter().map(|(_, latency)| *latency).collect());
        for kind in ["p99", "max"] {
            let ms = latencies[format!("{kind}_ms")].as_f64().unwrap_or(f64::NAN);
            self.figure(&format!("{name}-{kind}"), "ms", ms, None);
        }
        if let Some(error) = writes.errors.first() {
            println!("  the first failed write: {error:#}");
        }
        self.faults(&format!("{name}-failed"), "writes", writes.errors.len() as u64);
        took.map(drop)
    }
}

fn single(value: f64) -> Rounds {
    let mut rounds = Rounds::default();
    rounds.add(value, None);
    rounds
}
