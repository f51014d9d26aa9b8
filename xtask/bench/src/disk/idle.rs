//! Measures what a cluster does without requests: it fires timers, deletes expired keys, and frees disk space.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use dist_agent_dev::client::Request;
use dist_agent_dev::placement::wait;
use serde_json::json;

use super::api::{Api, array, command, in_chunks};
use super::data::{LARGE, TENTHS, quota, set, text};
use super::run::Run;
use super::servers::{Memory, NAMES, OTHERS, Servers};
use crate::row::Target;

const KEYSPACE: &str = "expiring";
/// The number of timers that fire, and of keys that expire. As many again are due after the benchmark has ended.
const DEADLINES: u64 = 1_000;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The shortest lifetime that a key may have.
const MIN_LIFETIME: Duration = Duration::from_secs(1);
/// A timer or a deletion is on time if it is at most two ticks late.
const ON_TIME: Duration = Duration::from_secs(2);
/// *Ballast* is newer data that pushes the timers and keys out of memory. The agents and the keys each get more of it
/// than a node keeps in memory.
const BALLAST: &str = "ballast";
const BALLAST_VALUES: u64 = 8_000;
const BALLAST_BYTES: u64 = 16_000;
const BALLAST_BATCH: u64 = 16;
/// A cluster is quiet once the size of its files has not changed for this long. Its groups hibernate by then.
const QUIET_TIME: Duration = Duration::from_secs(10);
const QUIET_LIMIT: Duration = Duration::from_secs(90);
const SHRINK_LIMIT: Duration = Duration::from_secs(600);
/// The part of the disk space that may be left after the deletion.
const SHRUNK: f64 = 0.333;
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

pub fn timers(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    let (api, count, ballast) = (&servers.api, run.count(DEADLINES), run.count(BALLAST_VALUES));
    api.send(Request::put(format!("/v1/keyspaces/{KEYSPACE}"), br#"{"min_shards":1,"max_shards":1}"#))?;
    api.create_quota(BALLAST)?;
    let due = SystemTime::now() + run.time(25.0);
    in_chunks(2 * count, 1, |one| set_deadlines(api, one.start, if one.start < count { due } else { due + DAY }))?;
    in_chunks(ballast, BALLAST_BATCH, |mut numbers| {
        api.batch(BALLAST, numbers.clone().map(|number| set(number, &text(number, BALLAST_BYTES))))?;
        numbers.try_for_each(|number| {
            let path = format!("/v1/kv/{KEYSPACE}/ballast-{number}");
            api.send(Request::put(path, text((BALLAST, number), BALLAST_BYTES).as_bytes())).map(drop)
        })
    })?;
    let left = time_until(due);
    println!("  the ballast is written {left:.0?} before the deadline");
    // Send nothing meanwhile, because a request could wake a shard that would otherwise miss the deadline.
    wait(left + ON_TIME)?;

    // Reads hide an expired key even before it is deleted, so count the stored keys.
    let shards = api.get(&format!("/v1/keyspaces/{KEYSPACE}/shards"))?;
    let keys: Option<u64> = array(&shards, "shards")?.iter().map(|shard| shard["keys"].as_u64()).sum();
    let keys = keys.with_context(|| format!("a shard does not report its keys: {shards}"))?;
    run.faults("expiry-late", "keys", keys.abs_diff(count + ballast));
    let mut latest = f64::NEG_INFINITY;
    for number in 0..count {
        let query = Request::query(format!("/v1/agents/{OTHERS}/schedule/{number}/query"), br#"{"fired":{}}"#);
        latest = latest.max(api.send(query)?["answer"][0][1]["at_ms"].as_f64().unwrap_or(f64::INFINITY));
    }
    run.figure("timers-late", "ms", latest - millis(due)? as f64, Some(Target::AtMost(ON_TIME.as_millis() as f64)));
    ensure!(!left.is_zero(), "the deadline passed before the ballast was written; raise --seconds");
    Ok(())
}

/// Creates a timer and a key with this deadline.
fn set_deadlines(api: &Api, number: u64, due: SystemTime) -> Result<()> {
    let timer = json!({"set": {"name": "timer", "at_ms": millis(due)?}}).to_string();
    api.batch(OTHERS, std::iter::once(command("schedule", &number.to_string(), &timer)))?;
    let lifetime = time_until(due).max(MIN_LIFETIME).as_millis().to_string();
    api.send(Request::put(format!("/v1/kv/{KEYSPACE}/{number}"), b"value").with("X-Expires-In-Ms", lifetime)).map(drop)
}

fn time_until(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::now()).unwrap_or_default()
}

fn millis(time: SystemTime) -> Result<u64> {
    Ok(time.duration_since(UNIX_EPOCH)?.as_millis().try_into()?)
}

/// Waits until the files stop changing, but no longer than [`QUIET_LIMIT`].
pub fn wait_until_quiet(servers: &Servers) -> Result<()> {
    let (start, mut since, mut size) = (Instant::now(), Instant::now(), servers.disk_mib());
    servers.api.wait_until("the files stop changing", || {
        let now = servers.disk_mib();
        if now != size {
            (since, size) = (Instant::now(), now);
        }
        Ok(since.elapsed() > QUIET_TIME || start.elapsed() > QUIET_LIMIT)
    })?;
    println!("  after {:.0?}, the files have not changed for {:.0?}", start.elapsed(), since.elapsed());
    Ok(())
}

/// Compares the CPU time of the loaded cluster with that of an empty cluster during the same period.
pub fn cpu(run: &mut Run<'_>, loaded: &mut Servers) -> Result<()> {
    let empty = run.start(&run.program, Memory::Limited)?;
    wait_until_quiet(loaded)?;
    let (time, before) = (run.time(10.0), [&*loaded, &empty].map(|servers| (servers, servers.cpu_seconds())));
    wait(time)?;
    let node_seconds = time.as_secs_f64() * NAMES.len() as f64;
    let [ours, theirs] = before.map(|(servers, before)| (servers.cpu_seconds() - before) * 1e3 / node_seconds);
    run.ratio("idle-cpu", "ms/s", ours, ("an empty node", theirs), Some(Target::AtMost(2.0)));
    Ok(())
}

/// Deletes nine tenths of the data and all ballast, and waits until the disk has shrunk.
pub fn delete(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    let (api, before, start) = (&servers.api, servers.disk_mib(), Instant::now());
    api.create_quota(BALLAST)?;
    for quota in [quota(1), BALLAST] {
        api.send(Request::delete(format!("/v1/quotas/{quota}?force=true")))?;
    }
    if array(&api.get("/v1/keyspaces")?, "keyspaces")?.iter().any(|keyspace| keyspace["name"] == KEYSPACE) {
        api.send(Request::delete(format!("/v1/keyspaces/{KEYSPACE}")))?;
    }
    let trim = json!({"trim": {"before": run.data.large_ids.len() as u64 * (TENTHS - 1) / TENTHS}});
    api.batch(quota(0), std::iter::once(command("list", LARGE, &trim.to_string())))?;
    let (mut after, mut reported) = (before, Instant::now());
    let waited = api.wait_until("the disk has shrunk", || {
        after = servers.disk_mib();
        if reported.elapsed() > REPORT_INTERVAL {
            println!("  {after:.0} of {before:.0} MiB after {:.0?}", start.elapsed());
            reported = Instant::now();
        }
        Ok(after <= before * SHRUNK || start.elapsed() > SHRINK_LIMIT)
    });
    run.ratio("delete-disk", "MiB", after, ("before", before), Some(Target::AtMost(SHRUNK)));
    waited?;
    run.figure("delete", "s", start.elapsed().as_secs_f64(), Some(Target::AtMost(SHRINK_LIMIT.as_secs_f64())));
    // The numbers of the large list's rows differ from their ids, so it is unknown which ids are left.
    run.data.large_ids.clear();
    run.data.tenths = 1;
    run.faults("delete-faults", "values", run.data.count_faults(api)?);
    Ok(())
}
