//! Limits processes to a fixed share of a core each, so that several nodes on one machine behave like separate small
//! machines. Each process gets a cgroup below the benchmark's own cgroup. This needs Linux with the `cpu` controller
//! of cgroup v1, and the permission to create cgroups.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// The folder in which Linux mounts the `cpu` controller of cgroup v1.
const CONTROLLER: &str = "/sys/fs/cgroup/cpu";
/// A process that has used up its share is paused until the next period. The period is much shorter than the interval
/// of Raft's heartbeats, so that these pauses cause no elections.
const PERIOD_US: u32 = 20_000;

/// The cgroups. Dropping this value removes them, so their processes must have ended by then.
pub struct CpuShares {
    folders: Vec<PathBuf>,
}

impl CpuShares {
    /// Creates `count` cgroups. Each may use `percent` % of a core.
    pub fn create(count: usize, percent: u32) -> Result<CpuShares> {
        let cgroups = fs::read_to_string("/proc/self/cgroup").context("this system has no cgroups")?;
        let own = own_cgroup(&cgroups).context("this system does not use the `cpu` controller of cgroup v1")?;
        let mut shares = CpuShares { folders: Vec::new() };
        for number in 0..count {
            let folder = Path::new(CONTROLLER).join(own).join(format!("bench-{}-{number}", std::process::id()));
            fs::create_dir(&folder).with_context(|| format!("{} cannot be created", folder.display()))?;
            shares.folders.push(folder.clone());
            write(&folder.join("cpu.cfs_period_us"), PERIOD_US)?;
            write(&folder.join("cpu.cfs_quota_us"), PERIOD_US / 100 * percent)?;
        }
        Ok(shares)
    }

    /// Moves each process, with all its threads, into one of the cgroups.
    pub fn limit(&self, processes: &[u32]) -> Result<()> {
        self.folders.iter().zip(processes).try_for_each(|(folder, id)| write(&folder.join("cgroup.procs"), *id))
    }
}

impl Drop for CpuShares {
    fn drop(&mut self) {
        for folder in &self.folders {
            if let Err(error) = fs::remove_dir(folder) {
                eprintln!("the cgroup {} cannot be removed: {error}; remove it with `rmdir`", folder.display());
            }
        }
    }
}

fn write(file: &Path, number: u32) -> Result<()> {
    fs::write(file, number.to_string()).with_context(|| format!("{number} cannot be written to {}", file.display()))
}

/// Returns the path of this process's cgroup, relative to the `cpu` controller. Each line of `/proc/self/cgroup` has
/// the form `NUMBER:CONTROLLERS:/PATH`.
fn own_cgroup(cgroups: &str) -> Option<&str> {
    cgroups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        controllers.split(',').any(|controller| controller == "cpu").then_some(path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_cgroup_is_that_of_the_cpu_controller() {
        assert_eq!(own_cgroup("3:cpuset:/a\n2:cpu,cpuacct:/b/c\n0::/d\n"), Some("b/c"));
        assert_eq!(own_cgroup("1:cpu:/\n"), Some(""));
        assert_eq!(own_cgroup("0::/d\n"), None);
    }
}
