//! Checks that each replay rule has a recorded log that fails without it. That is a log whose group has the name of the
//! rule, or else a log from a run of the last release.

use dist_agent::blob::Blob;
use raft_kv::{KeyedValue, Keyspaces, Shard, TestSwitch};
use rafted_value::Value;

use super::{LOGS, Log, Replica, Results, modules, read_logs, released, replay};

/// Runs of the last release, the shortest first.
const RUNS: [&str; 2] = ["7006660.logs", "7005668.logs"];

fn logs_of_rules() -> Vec<Log> {
    let names = std::fs::read_dir(released()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let names = names.filter(|name| name.starts_with("rules") && name.ends_with(LOGS));
    names.flat_map(|name| read_logs(&released().join(name))).collect()
}

fn find<'a>(logs: &'a [Log], rule: &str) -> &'a Log {
    let log = logs.iter().find(|log| log.group == rule);
    log.unwrap_or_else(|| panic!("the rule `{rule}` has no log: record one, as the README describes"))
}

fn results_of(log: &Log) -> Results {
    replay(log, &modules(), Replica::Steady).unwrap()
}

#[test]
fn each_replay_rule_has_a_log_that_fails_without_it() {
    let logs = logs_of_rules();
    // This log has the oldest forms, so it lacks all rules of both tables.
    results_of(find(&logs, "keeps_messages"));
    let rules = TestSwitch::rules();
    assert!(rules.contains(&"keeps_messages") && rules.contains(&"has_receipts"), "{rules:?}");
    let needs = |log: &Log, rule: &'static str| {
        let recorded = results_of(log);
        assert_eq!(recorded.changed_replies, [0; 0], "{rule}");
        TestSwitch::force_rule(rule, true);
        let forced = results_of(log);
        TestSwitch::force_rule(rule, false);
        forced != recorded
    };
    let is_uncovered = |rule: &&'static str| match logs.iter().find(|log| log.group == *rule) {
        Some(log) => !needs(log, rule),
        None => {
            let runs = RUNS.iter().flat_map(|name| read_logs(&released().join(name)));
            !runs.filter(|log| log.type_name == "kv.shard.agent").any(|log| needs(&log, rule))
        }
    };
    let uncovered = Vec::from_iter(rules.into_iter().filter(is_uncovered));
    assert!(uncovered.is_empty(), "no log needs these rules, so record one as the README describes: {uncovered:?}");
}

/// These rules are in no table, because each is the only difference between two versions of its value.
#[test]
fn each_replay_rule_of_plain_keys_and_keyspaces_has_a_log_that_fails_in_the_next_version() {
    let logs = logs_of_rules();
    let next_blob = Shard::<Blob>::version_in(3) - Blob::version_in(3) + Blob::version_in(4);
    for (rule, next) in [("hides_expired", next_blob), ("ends_cool_downs", Keyspaces::version_in(2))] {
        let (log, mut raised) = (find(&logs, rule), find(&logs, rule).clone());
        raised.commands.values_mut().for_each(|applied| applied.version = next);
        let recorded = results_of(log);
        assert_eq!(recorded.changed_replies, [0; 0], "{rule}");
        assert!(results_of(&raised) != recorded, "the log of `{rule}` does not need the rule");
    }
}
