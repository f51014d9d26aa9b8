//! Measures a table of comparisons between two loads. Only the loads of the selected rows run, and they take turns.

use std::path::Path;

use anyhow::{Context, Result};

use super::budgets::{Names, add_round, rows};
use super::{CLIENTS, HTTP_BYTES, work};
use crate::child::Round;
use crate::cluster::{Cluster, Side};
use crate::load::Work;
use crate::options::Options;
use crate::row::Row;
use crate::side::{Measured, at_least};

/// The requests of [`CLIENTS`] callers to one cluster.
#[derive(Clone, Copy, PartialEq)]
pub struct Load {
    /// Loads with the same name here share a cluster.
    pub system: &'static str,
    pub side: Side,
    /// The words in front of the client's command `work`.
    pub words: &'static str,
    /// The number of callers whose operations share a request.
    pub batch: usize,
}

/// The names of the rows, our load, the baseline, and the target for the ratio of their rates.
pub type Comparison = (Names, Load, Load, Option<f64>);

pub fn names_of(table: &[Comparison]) -> Vec<&'static str> {
    table.iter().flat_map(|comparison| comparison.0).collect()
}

/// Clusters that start when a load first needs them.
pub struct Systems<'a> {
    pub tls: &'a Path,
    /// The baselines that are not installed.
    pub missing: &'a [Side],
    /// The command that each new client gets first.
    pub setup: Option<&'a str>,
    pub running: Vec<(&'static str, Cluster)>,
}

impl Systems<'_> {
    pub fn compare(&mut self, options: &Options, table: &[Comparison]) -> Result<Vec<Row>> {
        let selected = || table.iter().filter(|comparison| options.selects(&comparison.0));
        let mut loads: Vec<(&str, Load, Measured)> = Vec::new();
        for &(names, ours, theirs, _) in selected() {
            for load in [theirs, ours] {
                if !self.missing.contains(&load.side) && loads.iter().all(|known| known.1 != load) {
                    self.cluster(load)?;
                    loads.push((names[0], load, Measured::default()));
                }
            }
        }
        for _ in 0..options.rounds {
            for (name, load, measured) in &mut loads {
                options.name_profile(name);
                let cluster = self.cluster(*load)?;
                add_round(options, &load.label(), measured, || Ok(load.round(options, cluster)?.0))?;
            }
        }
        let results = |load: Load| loads.iter().find(|known| known.1 == load).map(|known| &known.2);
        let mut all = Vec::new();
        for &(names, ours, theirs, target) in selected() {
            let ours = results(ours).context("our side was not measured")?;
            match results(theirs) {
                Some(baseline) => {
                    let mut compared = rows(names, ours, &theirs.label(), baseline);
                    compared[0].target = target.and_then(at_least);
                    all.extend(compared);
                }
                None => all.push(Row::alone(names[0], "1/s", &ours.per_second, None)),
            }
        }
        Ok(all)
    }

    fn cluster(&mut self, Load { system, side, .. }: Load) -> Result<&mut Cluster> {
        let at = self.running.iter().position(|running| running.0 == system).unwrap_or(self.running.len());
        if at == self.running.len() {
            let mut cluster = Cluster::start(side, self.tls).with_context(|| format!("{system} does not start"))?;
            if let Some(setup) = self.setup {
                cluster.command_client(setup)?;
            }
            self.running.push((system, cluster));
        }
        Ok(&mut self.running[at].1)
    }
}

impl Load {
    /// Runs one round. Also returns the client's part of the CPU time per operation.
    pub fn round(&self, options: &Options, cluster: &mut Cluster) -> Result<(Round, f64)> {
        let work = Work { bytes: HTTP_BYTES, ..work(options, CLIENTS / self.batch) };
        let (round, client_us) = cluster.round_with(&format!("{} ", self.words), work)?;
        let batch = self.batch as f64;
        Ok((Round { per_second: round.per_second * batch, cpu_us: round.cpu_us / batch, ..round }, client_us / batch))
    }

    fn label(&self) -> String {
        format!("{} ({})", self.system, self.words)
    }
}
