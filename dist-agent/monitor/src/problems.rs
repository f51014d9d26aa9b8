//! Finds the problems that an operator should solve, and suggests a helpful command if there is one. Every node knows
//! the cluster-wide problems. Some problems are known only to the node that has them: those with its disk, its
//! memory, its certificates and its agents' effects (outgoing messages).

pub(crate) mod apps;
mod backlogs;
mod damage;
mod effects;
mod full_disks;
mod indexes;
pub(crate) mod signers;
pub(crate) mod upgrade;

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dist_agent_api::bodies::{Problem, Severity};
use dist_agent_api::own_name;
use dist_agent_api::time::rfc3339;
use dist_agent_auth::followed_file::not_reloaded;
use dist_agent_core::agents::LocalAgents;
use dist_agent_core::agents::data_limit::{FullNode, Size, full_nodes};
use dist_agent_core::agents::nodes::modules_of;
use dist_agent_core::agents::usage_reporter::FailingReports;
use dist_agent_core::caller::Caller;
use dist_agent_core::state_machine::local_state::failed_timeouts::FailedTimeout;
use dist_agent_core::stored::timers::TIMEOUT_RETRY_AFTER;
use raft_fleet::info::{GroupInfo, ListedNode, NodeState, UpgradeInfo};
use raft_fleet::{Fleet, FleetConfig};
use rafted_value::LogTime;
use rafted_value::stats::TimeCounts;

use crate::measuring::Measurements;
use crate::measuring::history::quantile_ms;
use crate::measuring::machine::{CertificateExpiry, DiskSpace, Usage};
use crate::serving::Serving;
use crate::stream_limit::StreamLimit;

/// The maximum number of problems with the same code in a response.
const MAX_OF_CODE: usize = 20;

/// The percentage of free disk space below which a warning is reported.
const LOW_DISK_PERCENT: u64 = 15;
/// The percentage of free disk space below which the problem is critical.
const CRITICAL_DISK_PERCENT: u64 = 5;

/// A node that uses at least this percentage of its memory limit is reported with a warning.
const HIGH_MEMORY_PERCENT: u64 = 80;
/// If a node uses at least this percentage of its memory limit, the problem is critical.
const CRITICAL_MEMORY_PERCENT: u64 = 90;

/// A disk is reported as slow if the p99 latency of log syncs exceeds this many milliseconds.
const SLOW_SYNC_MS: f64 = 100.0;

/// A disk is reported as slow only if it had at least this many syncs in the last minute.
const MIN_SYNCS: u64 = 100;
/// Replaces [`MIN_SYNCS`] if most syncs are slow, because a very slow disk completes few syncs in a minute.
const MIN_SLOW_SYNCS: u64 = 10;

/// A certificate is reported if it expires within this time. This leaves enough time to renew it by hand.
const EXPIRES_SOON: Duration = Duration::from_secs(14 * 24 * 3_600);

/// A cron timer with its old meaning is reported for two days after it has fired.
const OLD_CRON_REPORTED_MS: u64 = 2 * 24 * 3_600_000;

/// The maximum number of modules or groups that a message names.
const MAX_NAMED: usize = 5;

/// Builds a [`Problem`].
pub(crate) trait BuildProblem {
    fn new(severity: Severity, code: &str, subject: &str, message: String) -> Self;
    fn since(self, since: SystemTime) -> Self;
    fn command(self, command: String) -> Self;
    /// Adds a text that users' code or data has produced, such as an exception. Only admins get it.
    fn cause(self, cause: &str) -> Self;
}

impl BuildProblem for Problem {
    fn new(severity: Severity, code: &str, subject: &str, message: String) -> Self {
        let (code, subject) = (code.to_owned(), subject.to_owned());
        Self { severity, code, subject, since: None, message, command: None, cause: None }
    }

    fn since(self, since: SystemTime) -> Self {
        Self { since: Some(rfc3339(since)), ..self }
    }

    fn command(self, command: String) -> Self {
        Self { command: Some(format!("{} {command}", own_name())), ..self }
    }

    fn cause(self, cause: &str) -> Self {
        Self { cause: Some(cause.to_owned()), ..self }
    }
}

/// Moves a problem's cause into its message if the caller is an admin, and otherwise drops the cause.
pub(crate) fn shown_to(caller: &Caller, mut problem: Problem) -> Problem {
    if let Some(cause) = problem.cause.take() {
        problem.message += ". Cause: ";
        problem.message += if caller.is_admin() { &cause } else { "for admins only" };
    }
    problem
}

/// Sorts the problems, worst first, and keeps at most [`MAX_OF_CODE`] per code. Also returns how many were left out.
pub(crate) fn selected(mut problems: Vec<Problem>) -> (Vec<Problem>, usize) {
    problems.sort_by(|one, other| {
        // Silent nodes cause other problems, so these codes come first, in the fleet's order.
        let sort_key = |Problem { code, since, subject, .. }: &Problem| {
            let is_outage = matches!(code.as_str(), "cut_off" | "group_leaderless");
            (!is_outage).then(|| (code.clone(), since.clone(), subject.clone()))
        };
        other.severity.cmp(&one.severity).then_with(|| sort_key(one).cmp(&sort_key(other)))
    });
    let (all, mut of_code) = (problems.len(), BTreeMap::<String, usize>::new());
    problems.retain(|problem| {
        let count = of_code.entry(problem.code.clone()).or_default();
        *count += 1;
        *count <= MAX_OF_CODE
    });
    let omitted = all - problems.len();
    (problems, omitted)
}

/// Returns the cluster-wide problems that this node knows of. `is_current` says whether the node has just caught up
/// with the *cluster group*, the Raft group that stores which nodes and groups exist.
pub(crate) fn of_cluster(serving: &Serving, is_current: bool) -> Vec<Problem> {
    let fleet = serving.fleet();
    let nodes = fleet.subscribe_nodes().get();
    let groups = fleet.groups();
    let mut problems = Vec::from_iter(fleet.monitor().cluster_problems(is_current).into_iter().map(with_command));
    let agents = LocalAgents::new(&serving.agents);
    problems.extend(old_programs(&nodes.nodes, &groups, |module| agents.version_for_all(module) > 0));
    problems.extend(apps::missing(serving));
    let lacks_disks = serving.agents.nodes().published().lacks_disks();
    problems.extend(full_nodes(&fleet.nodes()).map(|full| full_node(&full, lacks_disks)));
    let holds_replicas = |node: &&ListedNode| matches!(node.info.state, NodeState::Active | NodeState::Unreachable);
    problems.extend(too_few_nodes(nodes.nodes.iter().filter(holds_replicas).count(), fleet.min_replicas()));
    problems
}

/// The problems of this node that only the node itself can know.
pub(crate) fn of_this_node(serving: &Serving, measurements: &Measurements, streams: &StreamLimit) -> Vec<Problem> {
    let (node, now) = (serving.fleet().name().as_str(), SystemTime::now());
    let disk = measurements.usage().disk.and_then(|disk| full_disk(node, disk));
    let memory = low_memory(node, &measurements.usage());
    let slow = slow_disk(node, &measurements.sync_times());
    let effects = effects::of_this_node(serving, now).chain(backlogs::of_this_node(serving));
    let agents = LocalAgents::new(&serving.agents);
    let timeouts = failed_timeouts(node, &agents.failed_timeouts());
    let forms = changed_forms(node, &serving.agents.registry().local.other_forms.modules_since(LogTime::default()));
    let newer = newer_states(node, &serving.agents.registry().local.newer_states.modules_since(LogTime::default()));
    let certificates = measurements.certificates();
    let certificates = certificates.iter().filter_map(|certificate| expiring_certificate(node, certificate, now));
    let fleet = serving.fleet();
    let upgrades = upgrades(node, &fleet.upgrade(), fleet.store().clock().wall());
    let replicas = replicas_setting(node, fleet.config().min_replicas(), fleet.min_replicas());
    let counts = agents.failing_reports().map(|failing| stale_counts(node, &failing, now));
    let streams = refused_streams(node, streams);
    let recently = LogTime::from_millis(fleet.store().clock().wall().as_millis().saturating_sub(OLD_CRON_REPORTED_MS));
    let cron = old_cron_timers(node, &serving.agents.registry().local.old_cron_timers.modules_since(recently));
    let single = [disk, stalled_tables(fleet), memory, slow, timeouts, forms, newer, replicas, streams, counts, cron]
        .into_iter()
        .flatten();
    let purge = overdue_purge(fleet).or_else(|| stuck_purge(fleet));
    let single = single.chain(purge).chain(not_reloaded().into_iter().map(|what| stale_file(node, what)));
    let backlogs = serving.agents.registry().local.backfills.by_module().into_iter();
    let single = single.chain(backlogs.flat_map(|(module, backlog)| indexes::of_module(node, &module, backlog, now)));
    single.chain(effects).chain(certificates).chain(upgrades).chain(of_replicas(fleet)).collect()
}

/// The problems of this node's replicas. They are known even before the node serves requests.
pub(crate) fn of_replicas(fleet: &Fleet) -> Vec<Problem> {
    // The node has better advice on damage, because it knows its own commands.
    let others =
        fleet.monitor().replica_health().problems.into_iter().filter(|problem| problem.code != "replica_damaged");
    let damaged = fleet.damaged_replicas().into_iter().map(|replica| damage::of_replica(fleet, &replica));
    let files = damaged.chain(damage::of_verification(fleet)).chain(full_disks::unfit_snapshots(fleet));
    files.chain(others.map(with_command)).collect()
}

/// Converts a problem of the fleet, and adds the command for its remedy.
fn with_command(found: rafted_value::Problem) -> Problem {
    let rafted_value::Problem { code, subject, is_critical, since, mut message, remedy, .. } = found;
    if code == "disk_full" {
        message += &full_disks::if_deletions_fail(&subject);
    }
    let problem =
        Problem::new(if is_critical { Severity::Critical } else { Severity::Warning }, code, &subject, message);
    let problem = Problem { since: since.map(rfc3339), ..problem };
    let command = match remedy {
        Some("recover_cluster") => "recover-cluster --help".to_owned(),
        Some("recovery_plan") => "ctl recover --plan".to_owned(),
        Some("remove_node") => format!("ctl remove {subject}"),
        Some("activate") => format!("ctl drain {subject} --cancel"),
        Some("export") => damage::BACKUP.to_owned(),
        _ => return problem,
    };
    problem.command(command)
}

fn old_cron_timers(node: &str, modules: &[String]) -> Option<Problem> {
    let message = format!(
        "cron timers of {} run on each day that matches one of their two day fields, while crontab needs both. The log \
         of {node} names one. After the upgrade is finalized, set them again, or rename the job",
        named(modules)
    );
    (!modules.is_empty()).then(|| Problem::new(Severity::Warning, "cron_differs", node, message))
}

fn stale_file(node: &str, what: &str) -> Problem {
    let message = format!("{node} cannot reload {what}, and still uses the previous version: its log has the cause");
    Problem::new(Severity::Warning, "reload_failed", node, message)
}

fn overdue_purge(fleet: &Fleet) -> Option<Problem> {
    let (node, (since, failure)) = (fleet.name().as_str(), fleet.monitor().overdue_purge()?);
    let progress = failure.map_or("is running".to_owned(), |reason| format!("is stuck: {reason}"));
    let message = format!(
        "the files of {node} may contain data that was deleted more than --erase-within ago. Its purge {progress}"
    );
    Some(Problem::new(Severity::Warning, "purge_overdue", node, message).since(since.into()))
}

fn stuck_purge(fleet: &Fleet) -> Option<Problem> {
    let (node, (since, reason)) = (fleet.name().as_str(), fleet.monitor().stuck_purge()?);
    let message = format!("the purge of {node} is stuck, so deleted data stays in its files: {reason}");
    Some(Problem::new(Severity::Warning, "purge_stuck", node, message).since(since.into()))
}

fn refused_streams(node: &str, streams: &StreamLimit) -> Option<Problem> {
    let message = format!(
        "{node} has refused streams in the last minute, because it has room for {}: add a node, or raise \
         --max-listeners and the limit on open files",
        streams.max
    );
    streams.has_refused_lately().then(|| Problem::new(Severity::Warning, "streams_refused", node, message))
}

fn stale_counts(node: &str, FailingReports { group, since, reason }: &FailingReports, now: SystemTime) -> Problem {
    let message = format!(
        "{node} cannot report the number of agents in {group}. So the counts of quotas are outdated, and ended agents \
         do not free their slots. Reason: {reason}"
    );
    let since = now.checked_sub(since.elapsed()).unwrap_or(UNIX_EPOCH);
    Problem::new(Severity::Warning, "quota_counts_stale", node, message).since(since)
}

/// Returns a problem if a node's own `--replicas` differs from the number that is in effect.
fn replicas_setting(node: &str, own: u32, in_effect: u32) -> Option<Problem> {
    let problem = |remedy: &str| {
        let message = format!("{node} has --replicas {own}, but the cluster uses {in_effect}{remedy}");
        Problem::new(Severity::Warning, "replicas_setting", node, message)
    };
    match own.cmp(&in_effect) {
        Ordering::Equal => None,
        Ordering::Less => Some(problem(", the highest value of its nodes: give all nodes the same value")),
        Ordering::Greater => Some(problem(" until its upgrade is released").command("ctl upgrade status".to_owned())),
    }
}

/// Returns a problem if `--replicas` was raised above the number of nodes. The default also suits one or two nodes.
fn too_few_nodes(nodes: usize, replicas: u32) -> Option<Problem> {
    let is_unmet = replicas > FleetConfig::default().min_replicas() && nodes < replicas as usize;
    let message = format!("--replicas is {replicas}, but only {nodes} nodes can hold replicas: add nodes, or lower it");
    is_unmet.then(|| Problem::new(Severity::Warning, "replicas_setting", "cluster", message))
}

/// Returns a problem for each node whose program is too old. There are two cases. In the first, the program lacks a
/// module (an agent type) that exists on another node. In the second, the node is assigned to a Raft group, but its
/// program does not have the Rust type of the group's replicated state.
fn old_programs(nodes: &[ListedNode], groups: &[GroupInfo], is_served: impl Fn(&str) -> bool) -> Vec<Problem> {
    let nodes: Vec<&ListedNode> = nodes.iter().filter(|node| node.info.state != NodeState::Dead).collect();
    let known: Vec<BTreeMap<&str, u32>> = nodes.iter().map(|node| modules_of(&node.info)).collect();
    let all: BTreeMap<&str, u32> = known.iter().flatten().map(|(module, version)| (*module, *version)).collect();
    let problem = |(node, known): (&&ListedNode, &BTreeMap<&str, u32>)| {
        let name = &node.info.name;
        let modules: Vec<&str> = all.keys().filter(|module| !known.contains_key(*module)).copied().collect();
        let types = groups.iter().filter(|group| group.unable.contains(name)).map(|group| group.type_name.as_str());
        let mut types: Vec<&str> = types.collect();
        types.sort_unstable();
        types.dedup();
        let mut unknown = Vec::new();
        if !modules.is_empty() {
            let result =
                if modules.iter().copied().all(&is_served) { "only other nodes run" } else { "all nodes refuse" };
            unknown.push(format!("it lacks the modules {}, so {result} their commands", named(&modules)));
        }
        if !types.is_empty() {
            unknown.push(format!("it lacks the types {}, which the node's groups need", named(&types)));
        }
        let message = format!(
            "the program of {name} is too old: {}. Run the same program as on the other nodes, unless you are \
             retiring a module or rolling back: then continue with the next node",
            unknown.join("; ")
        );
        (!unknown.is_empty()).then(|| Problem::new(Severity::Warning, "program_too_old", name, message))
    };
    nodes.iter().zip(&known).filter_map(problem).collect()
}

fn named(names: &[impl Borrow<str>]) -> String {
    let more = if names.len() > MAX_NAMED { ", and others" } else { "" };
    format!("{}{more}", names[..names.len().min(MAX_NAMED)].join(", "))
}

fn full_disk(node: &str, disk: DiskSpace) -> Option<Problem> {
    let percent = u64::try_from(u128::from(disk.free) * 100 / u128::from(disk.size.max(1))).unwrap_or(100);
    let severity = if percent < CRITICAL_DISK_PERCENT { Severity::Critical } else { Severity::Warning };
    let message = format!(
        "only {percent} % ({} MiB) of the data disk of {node} is free: free some space, or give {node} a larger \
         disk. A shard refuses new data unless a majority of its replicas has room",
        disk.free >> 20
    );
    (percent < LOW_DISK_PERCENT).then(|| Problem::new(severity, "disk_low", node, message))
}

fn low_memory(node: &str, usage: &Usage) -> Option<Problem> {
    let (used, limit) = (usage.memory? + usage.runner_memory.unwrap_or(0), usage.memory_limit?);
    let percent = used.saturating_mul(100) / limit.max(1);
    let severity = if percent < CRITICAL_MEMORY_PERCENT { Severity::Warning } else { Severity::Critical };
    let data = usage.data.map(|bytes| format!(", and has {} of data in it", Size(bytes))).unwrap_or_default();
    let runners = usage.runner_memory.map(|bytes| format!(" (its runners use {})", Size(bytes))).unwrap_or_default();
    let lower = if usage.tables.is_some() { "lower --max-memory, " } else { "" };
    let message = format!(
        "{node} uses {percent} % of its {} of memory{runners}{data}. The system kills a node that runs out of memory: \
         give {node} more memory, {lower}add nodes, or delete data. To refuse writes in time, set --max-data",
        Size(limit)
    );
    (percent >= HIGH_MEMORY_PERCENT).then(|| Problem::new(severity, "memory_low", node, message))
}

fn full_node(full: &FullNode, lacks_disks: bool) -> Problem {
    if full.lacks_disk() {
        return full_disks::nearly_full(full, lacks_disks);
    }
    Problem::new(Severity::Critical, "data_full", &full.name, full.to_string())
}

fn stalled_tables(fleet: &Fleet) -> Option<Problem> {
    let (node, stalled) = (fleet.name().as_str(), fleet.store().table_stats()?.stalled);
    let with_group = |(replica, reason)| Some((fleet.store().replica(replica)?.group, reason));
    let stalled: Vec<(String, String)> = stalled.into_iter().filter_map(with_group).collect();
    let groups: Vec<&str> = stalled.iter().map(|(group, _)| group.as_str()).collect();
    let message = format!(
        "{node} cannot maintain the tables of {}, so new data may stay in memory, and deleted data on the disk. Free \
         some disk space, delete more data, or raise the limit on open files; the node keeps retrying. \
         Reason for the first table: {}",
        named(&groups),
        stalled.first()?.1
    );
    Some(Problem::new(Severity::Warning, "table_stalled", node, message))
}

fn slow_disk(node: &str, syncs: &TimeCounts) -> Option<Problem> {
    let are_most_slow = quantile_ms(syncs, 0.5)? > SLOW_SYNC_MS;
    let has_enough_syncs = syncs.iter().sum::<u64>() >= if are_most_slow { MIN_SLOW_SYNCS } else { MIN_SYNCS };
    let bound = quantile_ms(syncs, 0.99).filter(|bound| has_enough_syncs && *bound > SLOW_SYNC_MS)?;
    let message = format!(
        "log syncs on {node} are slow, with a p99 latency of up to {bound} ms, which delays commands to the groups \
         that it leads: find out what else uses its disk"
    );
    Some(Problem::new(Severity::Warning, "disk_slow", node, message))
}

fn failed_timeouts(node: &str, failed: &BTreeMap<String, FailedTimeout>) -> Option<Problem> {
    let (first, FailedTimeout { since, reason, .. }) = failed.iter().min_by_key(|(_, failed)| failed.since)?;
    let message = format!(
        "the timeouts of {} agents cannot run (for example, {first}). They are retried after {} s or more",
        failed.len(),
        TIMEOUT_RETRY_AFTER.as_secs()
    );
    Some(Problem::new(Severity::Warning, "timeouts_fail", node, message).cause(reason).since(SystemTime::from(*since)))
}

/// Returns a problem unless `modules` is empty. `modules` lists the modules (agent types) whose state type was changed
/// without raising the module's `VERSION`.
fn changed_forms(node: &str, modules: &[String]) -> Option<Problem> {
    let message = format!(
        "in the program of {node}, the state types of {} differ from those of the stored states, but VERSION was not \
         raised. The agents answer with errors, but their data is intact. Start the earlier program, or raise \
         VERSION and convert the earlier states in Agent::upgrade",
        named(modules)
    );
    (!modules.is_empty()).then(|| Problem::new(Severity::Critical, "state_form_changed", node, message))
}

/// Returns a problem unless `modules` is empty. `modules` lists the modules of the agents that this node could not
/// serve, because a newer program has written their states.
fn newer_states(node: &str, modules: &[String]) -> Option<Problem> {
    let message = format!(
        "the program of {node} is too old: a newer version has written agents of {}. Their data is intact, but they \
         answer only while a node with that version leads their shard. Start the newer program on {node}",
        named(modules)
    );
    (!modules.is_empty()).then(|| Problem::new(Severity::Warning, "program_too_old", node, message))
}

fn expiring_certificate(node: &str, certificate: &CertificateExpiry, now: SystemTime) -> Option<Problem> {
    let file = certificate.file.display();
    let issue = |problem: Problem| problem.command(format!("tls issue CA_DIR --node --name {node}"));
    let renew = "replace the file; the node uses the new certificate without a restart";
    let problem = match certificate.end.duration_since(now) {
        Ok(left) if left > EXPIRES_SOON => return None,
        Ok(left) => {
            let message = format!("the certificate {file} expires in {} days: {renew}", left.as_secs() / (24 * 3_600));
            Problem::new(Severity::Warning, "certificate_ends", node, message)
        }
        Err(_) => {
            let message = format!("the certificate {file} has expired, and new connections are refused: {renew}");
            Problem::new(Severity::Critical, "certificate_ends", node, message).since(certificate.end)
        }
    };
    // Suggest the command `tls issue` only if the certificate's directory has a `ca.pem`. Without that file, the
    // certificate is assumed to come from an external authority, so `tls issue` cannot renew it.
    let is_own = certificate.file.parent().is_some_and(|directory: &Path| directory.join("ca.pem").exists());
    Some(if is_own { issue(problem) } else { problem })
}

fn upgrades(node: &str, upgrade: &UpgradeInfo, now: LogTime) -> Vec<Problem> {
    let words = upgrade::upgrade_problems(upgrade, now);
    let problem = |message| Problem::new(Severity::Warning, "upgrade", node, message);
    words.into_iter().map(|message| problem(message).command("ctl upgrade status".to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_comes_first_and_no_code_hides_another() {
        let problem =
            |severity, code: &str, number: usize| Problem::new(severity, code, &number.to_string(), String::new());
        let mut all = vec![problem(Severity::Warning, "a", 0)];
        all.extend((0..MAX_OF_CODE + 3).map(|number| problem(Severity::Critical, "z", number)));
        let (shown, omitted) = selected(all);
        assert_eq!((shown.len(), omitted), (MAX_OF_CODE + 1, 3));
        assert_eq!((shown[0].code.as_str(), shown[MAX_OF_CODE].code.as_str()), ("z", "a"));
        let (shown, _) = selected(["app_down", "cut_off"].map(|code| problem(Severity::Critical, code, 0)).into());
        assert_eq!(shown[0].code, "cut_off");
    }

    #[test]
    fn problems_of_a_node_begin_at_their_thresholds() {
        let free = |free| full_disk("n1", DiskSpace { free, size: 1_000 }).map(|problem| problem.severity);
        assert_eq!((free(150), free(149), free(49)), (None, Some(Severity::Warning), Some(Severity::Critical)));
        let used = |mebibytes: u64| {
            let (memory, memory_limit, data) = (Some(mebibytes << 20), Some(1_000 << 20), Some(400 << 20));
            low_memory("n1", &Usage { memory, memory_limit, data, ..Usage::default() })
        };
        let severities = [799, 800, 899, 900].map(|mebibytes| used(mebibytes).map(|problem| problem.severity));
        assert_eq!(severities, [None, Some(Severity::Warning), Some(Severity::Warning), Some(Severity::Critical)]);
        assert!(used(800).unwrap().message.contains("80 % of its 1000.0 MiB of memory, and has 400.0 MiB of data"));
        let syncs = |slow: u64| {
            let mut times = TimeCounts::default();
            (times[0], times[8]) = (100 - slow, slow);
            slow_disk("n1", &times).map(|problem| problem.message)
        };
        assert!(syncs(1).is_none() && syncs(2).is_some_and(|message| message.contains("up to 250 ms")));
        let mut few_and_slow = TimeCounts::default();
        few_and_slow[11] = 12;
        assert!(slow_disk("n1", &few_and_slow).unwrap().message.contains("up to 5000 ms"));
        let (now, day) = (SystemTime::now(), Duration::from_secs(24 * 3_600));
        let ends = |end| expiring_certificate("n1", &CertificateExpiry { file: "n1.pem".into(), end }, now);
        assert_eq!(ends(now + 15 * day), None);
        assert!(ends(now + 2 * day).is_some_and(|problem| problem.message.contains("expires in 2 days")));
        assert!(ends(now - day).is_some_and(|problem| problem.severity == Severity::Critical));
    }

    #[test]
    fn a_number_of_replicas_that_is_not_in_effect_is_reported() {
        assert_eq!((replicas_setting("n1", 5, 5), too_few_nodes(5, 5), too_few_nodes(1, 3)), (None, None, None));
        assert!(replicas_setting("n1", 5, 3).unwrap().message.ends_with("uses 3 until its upgrade is released"));
        assert!(replicas_setting("n1", 3, 5).unwrap().message.ends_with("give all nodes the same value"));
        assert!(too_few_nodes(4, 5).unwrap().message.contains("only 4 nodes"));
    }

    #[test]
    fn a_remedy_of_the_fleet_becomes_a_command() {
        let problem = rafted_value::Problem::warning("drain_stalled", "n1", String::new());
        assert_eq!(with_command(problem.clone()).command, None);
        let command = with_command(problem.remedy("activate")).command;
        assert_eq!(command, Some(format!("{} ctl drain n1 --cancel", own_name())));
    }
}
