//! Limits processes to a fixed share of a core each, so that several nodes on one machine behave like separate small
//! machines. Each process gets its own cgroup.

use anyhow::Result;

use crate::cgroups::{Cgroup, PROCESSES};

/// A process that has used up its share is paused until the next period. The period is much shorter than the interval
/// of Raft's heartbeats, so that these pauses cause no elections.
const PERIOD_US: u64 = 20_000;

/// The cgroups. Dropping this value removes them, so their processes must have ended by then.
pub struct CpuShares {
    cgroups: Vec<Cgroup>,
}

impl CpuShares {
    /// Creates `count` cgroups. Each may use `percent` % of a core.
    pub fn create(count: usize, percent: u32) -> Result<CpuShares> {
        let settings = [("cpu.cfs_period_us", PERIOD_US), ("cpu.cfs_quota_us", PERIOD_US / 100 * u64::from(percent))];
        Ok(CpuShares { cgroups: (0..count).map(|_| Cgroup::create("cpu", &settings)).collect::<Result<_>>()? })
    }

    /// Moves each process, with all its threads, into one of the cgroups.
    pub fn limit(&self, processes: &[u32]) -> Result<()> {
        self.cgroups.iter().zip(processes).try_for_each(|(cgroup, id)| cgroup.write(PROCESSES, u64::from(*id)))
    }
}
