//! Finds out how much memory this process may use. The limit is the smallest of these values: the machine's memory, the
//! limit of the process's cgroup (Linux control group), and the limits of the cgroups above it.
//!
//! `/proc/self/cgroup` has the path of the process's cgroup in each *hierarchy* (tree of cgroups).
//! `/proc/self/mountinfo` shows where each hierarchy is mounted, and which of its cgroups is at the mount point. In a
//! container, the cgroup at the mount point is usually the container's own. A machine may mount hierarchies of both
//! cgroup versions, 1 and 2, so this module reads both kinds.

use std::fs;
use std::path::{Component, Path, PathBuf};

/// The smallest setting for the memory of a node.
pub const MIN_MAX_MEMORY_BYTES: u64 = 1 << 20;

/// The memory of a node on a system that does not report its memory.
const FALLBACK_BYTES: u64 = 2 << 30;

/// Returns the memory that this process may use, in bytes. Returns `None` on systems other than Linux.
pub fn memory_limit() -> Option<u64> {
    limit_in(Path::new("/"))
}

/// Returns the default for the memory of a node, in bytes.
pub fn default_max_memory() -> u64 {
    default_of(memory_limit(), machine_memory(Path::new("/")))
}

/// A cgroup usually holds only the node and the system's cache of its files. A machine also runs other programs.
fn default_of(limit: Option<u64>, machine: Option<u64>) -> u64 {
    limit.map_or(FALLBACK_BYTES, |bytes| if limit == machine { bytes / 2 } else { bytes / 4 * 3 })
}

/// The version of a cgroup hierarchy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    One,
    Two,
}

/// A mount of a cgroup hierarchy that can limit memory.
struct Mount {
    version: Version,
    /// The cgroup that is at the mount point.
    top: PathBuf,
    /// The mount point.
    point: PathBuf,
}

/// Returns the memory limit. `system` is the root directory, which contains `proc` and the mount points.
fn limit_in(system: &Path) -> Option<u64> {
    let text = |file: &str| read(&system.join(file));
    let (cgroups, mounts) = (text("proc/self/cgroup"), text("proc/self/mountinfo"));
    let of_cgroups = mounts.lines().filter_map(Mount::parse).filter_map(|mount| mount.limit(system, &cgroups));
    of_cgroups.chain(machine_memory(system)).min()
}

fn machine_memory(system: &Path) -> Option<u64> {
    field(&read(&system.join("proc/meminfo")), "MemTotal:").map(|kibibytes| kibibytes.saturating_mul(1_024))
}

impl Mount {
    /// Parses a line of `mountinfo`, such as `40 36 0:36 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory`.
    fn parse(line: &str) -> Option<Self> {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut file_system = file_system.split(' ');
        let version = match (file_system.next()?, file_system.nth(1)?) {
            ("cgroup2", _) => Version::Two,
            ("cgroup", options) if names_memory(options) => Version::One,
            _ => return None,
        };
        let mut paths = mount.split(' ').skip(3).map(unescape);
        Some(Self { version, top: paths.next()?, point: paths.next()? })
    }

    /// Returns the smallest limit among the process's cgroup and its ancestors, up to the mount point. `cgroups` is the
    /// content of `/proc/self/cgroup`.
    fn limit(&self, system: &Path, cgroups: &str) -> Option<u64> {
        let own = cgroups.lines().find_map(|line| self.version.cgroup_in(line))?;
        let below = match own.strip_prefix(&self.top) {
            Ok(below) => below,
            // The hierarchy was mounted outside the process's cgroup namespace, so the paths `own` and `self.top`
            // cannot be compared. Use the cgroup at the mount point, which is the process's own cgroup or an ancestor
            // of it.
            Err(_) if own == Path::new("/") || self.top.starts_with("/..") => Path::new(""),
            Err(_) => return None,
        };
        if below.components().any(|part| part == Component::ParentDir) {
            return None;
        }
        let point = system.join(self.point.strip_prefix("/").ok()?);
        below.ancestors().filter_map(|cgroup| self.version.limit_of(&point.join(cgroup))).min()
    }
}

impl Version {
    /// Returns the cgroup's path from a line of `/proc/self/cgroup`. Each line describes one hierarchy. Returns `None`
    /// unless that hierarchy has this version and can limit memory.
    fn cgroup_in(self, line: &str) -> Option<&Path> {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let is_it = if self == Self::One { names_memory(controllers) } else { controllers.is_empty() };
        is_it.then(|| Path::new(path))
    }

    /// Returns the limit of a cgroup. For a cgroup without a limit, the result depends on the version. Version 2
    /// reports the word `max`, which gives `None`. Version 1 reports a number that exceeds the memory of any machine.
    fn limit_of(self, cgroup: &Path) -> Option<u64> {
        let number = |file: &str| read(&cgroup.join(file)).trim().parse().ok();
        match self {
            // Above `memory.high`, the kernel slows the process down so much that a node is of no use.
            Self::Two => ["memory.max", "memory.high"].into_iter().filter_map(number).min(),
            Self::One => {
                // This field also reflects the limits of ancestor cgroups, which are invisible inside a container.
                let inherited = field(&read(&cgroup.join("memory.stat")), "hierarchical_memory_limit ");
                number("memory.limit_in_bytes").into_iter().chain(inherited).min()
            }
        }
    }
}

fn names_memory(list: &str) -> bool {
    list.split(',').any(|name| name == "memory")
}

/// Returns the text of a file. A file that cannot be read counts as empty.
fn read(file: &Path) -> String {
    String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned()
}

/// Returns the number that follows `name` at the beginning of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

/// Decodes a path in `mountinfo`, in which white space and backslashes are octal escapes.
fn unescape(path: &str) -> PathBuf {
    path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: u64 = 8 << 30;
    const NO_LIMIT: &str = "9223372036854771712";

    /// Returns the limit of a system with this `/proc/self/cgroup`, these mounts, and these files in `/cg`.
    fn limit(cgroups: &str, mounts: &[&str], files: &[(&str, &str)]) -> Option<u64> {
        let system = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let file = system.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("{text}\n")).unwrap();
        };
        write("proc/meminfo", "MemTotal:        8388608 kB\nMemFree:  1 kB");
        write("proc/self/cgroup", cgroups);
        let mounts: Vec<String> = mounts.iter().map(|mount| format!("40 36 0:36 {mount}")).collect();
        write("proc/self/mountinfo", &mounts.join("\n"));
        files.iter().for_each(|(file, text)| write(&format!("cg/{file}"), text));
        limit_in(system.path())
    }

    #[test]
    fn a_node_takes_three_quarters_of_a_cgroup_or_half_of_a_machine() {
        assert_eq!(default_of(Some(512 << 20), Some(MACHINE)), 384 << 20);
        assert_eq!(default_of(Some(512 << 20), None), 384 << 20);
        assert_eq!(default_of(Some(MACHINE), Some(MACHINE)), MACHINE / 2);
        assert_eq!(default_of(None, None), FALLBACK_BYTES);
    }

    #[test]
    fn the_smallest_limit_of_nested_cgroups_counts() {
        let two = ["/ /cg rw shared:4 - cgroup2 cgroup2 rw"];
        let nested = |outer, inner| {
            limit("0::/a/b", &two, &[("a/memory.max", outer), ("a/b/memory.max", inner), ("c/memory.max", "1")])
        };
        assert_eq!((nested("100", "200"), nested("200", "100")), (Some(100), Some(100)));
        assert_eq!((nested("100", "max"), nested("max", "max")), (Some(100), Some(MACHINE)));
        assert_eq!(nested("max", "99999999999"), Some(MACHINE));
        assert_eq!(limit_in(Path::new("/no/such/place")), None);
    }

    #[test]
    fn the_limit_at_which_the_kernel_throttles_counts() {
        let with = |high, max| {
            limit("0::/a", &["/ /cg rw - cgroup2 cgroup2 rw"], &[("a/memory.high", high), ("a/memory.max", max)])
        };
        assert_eq!([with("100", "max"), with("100", "200"), with("200", "100"), with("max", "100")], [Some(100); 4]);
    }

    #[test]
    fn a_machine_with_both_versions_has_the_limit_of_version_1() {
        let mounts = [
            "/ /cg rw - tmpfs tmpfs rw",
            "/ /cg/cpu rw - cgroup cgroup rw,cpu",
            "/ /cg/memory rw - cgroup cgroup rw,blkio,memory",
            "/ /cg/unified rw - cgroup2 cgroup2 rw",
        ];
        let nested = |outer| {
            let files = [
                ("memory/a/memory.limit_in_bytes", outer),
                ("memory/a/b:c/memory.limit_in_bytes", NO_LIMIT),
                ("memory/other/memory.limit_in_bytes", "1"),
            ];
            limit("5:cpu:/other\n4:blkio,memory:/a/b:c\n0::/", &mounts, &files)
        };
        assert_eq!((nested("100"), nested(NO_LIMIT)), (Some(100), Some(MACHINE)));
    }

    #[test]
    fn a_container_finds_its_cgroup_at_the_mount_point() {
        let two = |own, top: &str| {
            let files = [("memory.max", "200"), ("inner/memory.max", "100")];
            limit(own, &[&format!("{top} /cg ro - cgroup2 cgroup rw")], &files)
        };
        assert_eq!((two("0::/", "/"), two("0::/inner", "/")), (Some(200), Some(100)), "with a cgroup namespace");
        assert_eq!(two("0::/a\\x2db c/inner", "/a\\134x2db\\040c"), Some(100), "without a cgroup namespace");
        assert_eq!((two("0::/", "/docker/1"), two("0::/x", "/../..")), (Some(200), Some(200)), "an older mount");
        assert_eq!((two("0::/x", "/y"), two("0::/../x", "/")), (Some(MACHINE), Some(MACHINE)), "another cgroup");
        let files = [("memory.limit_in_bytes", NO_LIMIT), ("memory.stat", "cache 1\nhierarchical_memory_limit 300")];
        let one = limit("4:memory:/pod/1", &["/pod/1 /cg ro - cgroup cgroup rw,memory"], &files);
        assert_eq!(one, Some(300), "the limit of a cgroup that the container cannot see");
    }
}
