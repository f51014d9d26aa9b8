//! Creates cgroups below the benchmark's own cgroup. This needs Linux with cgroup v1, and the permission to create
//! cgroups.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};

/// The folder in which Linux mounts the controllers of cgroup v1.
const CONTROLLERS: &str = "/sys/fs/cgroup";
/// A process moves into a cgroup when its id is written to this file.
pub const PROCESSES: &str = "cgroup.procs";

static CREATED: AtomicU32 = AtomicU32::new(0);

/// Dropping this value removes the cgroup, so its processes must have ended by then.
pub struct Cgroup {
    folder: PathBuf,
}

impl Cgroup {
    /// Creates a cgroup of a controller, such as `cpu`. Each setting is the name of a file, with its value.
    pub fn create(controller: &str, settings: &[(&str, u64)]) -> Result<Cgroup> {
        let cgroups = fs::read_to_string("/proc/self/cgroup").context("this system has no cgroups")?;
        let own = own_cgroup(&cgroups, controller)
            .with_context(|| format!("this system does not use the `{controller}` controller of cgroup v1"))?;
        let name = format!("bench-{}-{}", std::process::id(), CREATED.fetch_add(1, Ordering::Relaxed));
        let folder = Path::new(CONTROLLERS).join(controller).join(own).join(name);
        fs::create_dir(&folder).with_context(|| format!("{} cannot be created", folder.display()))?;
        let cgroup = Cgroup { folder };
        settings.iter().try_for_each(|(name, number)| cgroup.write(name, *number))?;
        Ok(cgroup)
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    pub fn write(&self, name: &str, number: u64) -> Result<()> {
        let file = self.file(name);
        fs::write(&file, number.to_string())
            .with_context(|| format!("{number} cannot be written to {}", file.display()))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.folder) {
            eprintln!("the cgroup {} cannot be removed: {error}; remove it with `rmdir`", self.folder.display());
        }
    }
}

/// Returns the path of this process's cgroup, relative to the controller. Each line of `/proc/self/cgroup` has the form
/// `NUMBER:CONTROLLERS:/PATH`.
fn own_cgroup<'a>(cgroups: &'a str, controller: &str) -> Option<&'a str> {
    cgroups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        controllers.split(',').any(|name| name == controller).then_some(path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_cgroup_is_that_of_the_given_controller() {
        assert_eq!(own_cgroup("3:cpuset:/a\n2:cpu,cpuacct:/b/c\n0::/d\n", "cpu"), Some("b/c"));
        assert_eq!(own_cgroup("2:cpu:/a\n1:memory:/\n", "memory"), Some(""));
        assert_eq!(own_cgroup("0::/d\n", "cpu"), None);
    }
}
