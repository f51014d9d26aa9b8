//! Gives nodes so little memory that their data moves to the disk, and shows that it did.

use anyhow::{Context, Result, ensure};

use super::super::{
    client::{Client, Request},
    table::grouped,
};

/// The variable for `--max-memory`.
const VARIABLE: &str = "DIST_AGENT_MAX_MEMORY";
/// A node with at most this much memory *parks* each key after its command: it moves the key to its shard's table.
const ALWAYS_PARKING_BYTES: u64 = 64 << 20;

/// Returns the variable for a node, unless `sizes` is empty. The nodes n1, n2, … get the sizes in turn.
pub fn variable(sizes: &[String], node: &str) -> Option<(String, String)> {
    let number: usize = node.strip_prefix('n')?.parse().ok()?;
    Some((VARIABLE.to_owned(), sizes.iter().cycle().nth(number.checked_sub(1)?)?.clone()))
}

/// Prints where each node has its data. Fails if nodes must park all keys, but none of them has flushed a table.
pub fn check(client: &Client, members: &[String]) -> Result<()> {
    let shards = client.list("/v1/shards", "shards")?;
    let total = |field: &str| grouped(shards.iter().filter_map(|shard| shard[field].as_u64()).sum());
    println!("parking: the shards have {} keys with {} bytes", total("keys"), total("bytes"));
    let mut flushed = Vec::new();
    for node in members {
        let metrics = client.send_to(node, &Request::get("/metrics"))?.text();
        let value = |name: &str| {
            let name = format!("dist_agent_{name}");
            let value = metrics.lines().find_map(|line| line.strip_prefix(&name)?.trim().parse::<u64>().ok());
            value.with_context(|| format!("{node} has no metric {name}: use a program that supports --max-memory"))
        };
        let (setting, in_files) = (value("max_memory_bytes")?, value("table_disk_bytes")?);
        println!(
            "parking: {node} with {} MiB has {} bytes of unparked keys, and {} bytes in the files of tables; it has \
             read {} blocks of these files since its last start",
            setting >> 20,
            grouped(value("active_bytes")?),
            grouped(in_files),
            grouped(value("table_cache_hits_total")? + value("table_cache_misses_total")?),
        );
        flushed.extend((setting <= ALWAYS_PARKING_BYTES).then_some(in_files > 0));
    }
    ensure!(flushed.is_empty() || flushed.contains(&true), "no table was flushed to the disk; try a longer run");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_get_the_sizes_in_turn() {
        let sizes = ["1MiB", "1GiB"].map(str::to_owned);
        assert_eq!(["n1", "n2", "n3"].map(|node| variable(&sizes, node).unwrap().1), ["1MiB", "1GiB", "1MiB"]);
        assert_eq!(variable(&[], "n1"), None);
    }
}
