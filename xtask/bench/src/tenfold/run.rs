//! One run of a load at one size: its settings, the figures that it measures, and the aims for those figures.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use crate::cluster::{Cluster, Side};
use crate::machine::cpu_time_of;
use crate::options::Options;
use crate::protocols::requests::Http;
use crate::row::Target;

/// The metric for the bytes that a node has written to its log.
pub const LOG_BYTES: &str = "rafted_value_log_bytes_total";

/// The description of a row. `name` is also the name of the figure that the row shows.
pub struct Aim {
    pub name: &'static str,
    pub unit: &'static str,
    pub baseline: Baseline,
    pub target: Option<Target>,
}

/// The value by which a row's figure is divided.
pub enum Baseline {
    None,
    /// The row's figure at a tenth of the size.
    Tenth,
    /// Another figure of the same run.
    Figure(&'static str),
}

impl Aim {
    pub const fn new(name: &'static str, unit: &'static str) -> Aim {
        Aim { name, unit, baseline: Baseline::None, target: None }
    }

    pub const fn against(self, baseline: Baseline) -> Aim {
        Aim { baseline, ..self }
    }

    pub const fn at_most(self, bound: f64) -> Aim {
        Aim { target: Some(Target::AtMost(bound)), ..self }
    }

    pub const fn at_least(self, bound: f64) -> Aim {
        Aim { target: Some(Target::AtLeast(bound)), ..self }
    }
}

/// The results of a run.
#[derive(Default)]
pub struct Figures {
    values: BTreeMap<&'static str, f64>,
    pub has_failed: bool,
}

impl Figures {
    /// Records a figure, and prints it.
    pub fn set(&mut self, name: &'static str, value: f64) {
        println!("  {name}: {value:.2}");
        self.values.insert(name, value);
    }

    /// Returns a figure; NaN if it was not measured.
    pub fn get(&self, name: &str) -> f64 {
        self.values.get(name).copied().unwrap_or(f64::NAN)
    }
}

pub struct Run {
    pub options: Options,
    pub tls: PathBuf,
    /// The part of the full size at which the load runs: 0.1 or 1.
    pub share: f64,
    pub figures: Figures,
}

impl Run {
    /// Scales a number to the size of this run. `full` is the number at the full size, with the default of `--size`.
    pub fn count(&self, full: u64) -> u64 {
        ((full * self.options.tenfold.size) as f64 * self.share / 100.0).round().max(1.0) as u64
    }

    /// Returns a multiple of `--seconds`.
    pub fn time(&self, multiple: f64) -> Duration {
        Duration::from_secs_f64(self.options.seconds * multiple)
    }

    /// Starts three nodes, and returns them with a client.
    pub fn start(&self, side: Side) -> Result<(Cluster, Http)> {
        let cluster = Cluster::start(side, &self.tls)?;
        let http = Http::new(&cluster.client_addresses());
        Ok((cluster, http))
    }
}

/// Returns the CPU time that these processes have used, in seconds.
pub fn cpu_seconds(processes: &[u32]) -> f64 {
    processes.iter().map(|id| cpu_time_of(*id).as_secs_f64()).sum()
}
