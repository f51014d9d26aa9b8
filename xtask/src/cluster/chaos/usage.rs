//! Measures the memory and disk usage of the nodes, and compares the usage before and after the faults.

use std::path::Path;

use testkit::bytes_in;

use super::super::nodes::Nodes;

/// After the faults, a node may use `before * MEMORY_GROWTH + MEMORY_SLACK` bytes of memory. Here, `before` is the
/// highest usage of any node before the faults. The limit is generous because allocators keep freed memory.
const MEMORY_GROWTH: u64 = 2;
const MEMORY_SLACK: u64 = 64 << 20;
/// After the faults, a node may use `before * DISK_GROWTH + DISK_SLACK` bytes of disk. The limit leaves room for two
/// more open log segments, and for a new snapshot of each shard.
const DISK_GROWTH: u64 = 2;
const DISK_SLACK: u64 = 192 << 20;

/// The memory and disk usage of a node, in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Usage {
    pub node: String,
    pub memory: u64,
    pub disk: u64,
}

/// Measures the nodes in `names`. `directory` has one subdirectory of data per node, named after the node.
pub fn of(nodes: &mut Nodes, names: &[String], directory: &Path) -> Vec<Usage> {
    let usage = |node: &String| {
        let (memory, disk) = (nodes.memory(node), bytes_in(&directory.join(node)));
        Usage { node: node.clone(), memory, disk }
    };
    names.iter().map(usage).collect()
}

/// Formats the usage of all nodes as one line.
pub fn summary(usage: &[Usage]) -> String {
    let all =
        |of: fn(&Usage) -> u64| usage.iter().map(|usage| (of(usage) >> 20).to_string()).collect::<Vec<_>>().join(" ");
    format!("memory {} MiB, disk {} MiB", all(|usage| usage.memory), all(|usage| usage.disk))
}

/// Returns a message for each limit that a node exceeds. The limits are computed from the highest usage of any node
/// before the faults. A node's own earlier usage would not be a fair baseline, because replicas have moved between the
/// nodes since then.
pub fn grown(before: &[Usage], after: &[Usage]) -> Vec<String> {
    let largest = |of: fn(&Usage) -> u64| before.iter().map(of).max().unwrap_or(0);
    let memory = largest(|usage| usage.memory) * MEMORY_GROWTH + MEMORY_SLACK;
    let disk = largest(|usage| usage.disk) * DISK_GROWTH + DISK_SLACK;
    let mut grown = Vec::new();
    for usage in after {
        for (what, is, most) in [("memory", usage.memory, memory), ("disk", usage.disk, disk)] {
            if is > most {
                grown.push(format!("{} has {} MiB of {what}, more than {} MiB", usage.node, is >> 20, most >> 20));
            }
        }
    }
    grown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn a_file_with_two_links_counts_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        std::fs::create_dir(path("copy")).unwrap();
        std::fs::write(path("shared"), [0; 1_000]).unwrap();
        std::fs::hard_link(path("shared"), path("copy/shared")).unwrap();
        std::fs::write(path("copy/own"), [0; 20]).unwrap();
        assert_eq!(bytes_in(directory.path()), 1_020);
    }

    #[test]
    fn usage_beyond_the_limit_is_reported() {
        let usage = |node: &str, memory: u64, disk: u64| Usage { node: node.into(), memory, disk };
        let before = [usage("n1", 100 << 20, 50 << 20), usage("n2", 80 << 20, 60 << 20)];
        let after = [usage("n1", 264 << 20, 312 << 20), usage("n2", 265 << 20, 313 << 20)];
        let expected = ["n2 has 265 MiB of memory, more than 264 MiB", "n2 has 313 MiB of disk, more than 312 MiB"];
        assert_eq!(grown(&before, &after), expected);
    }
}
