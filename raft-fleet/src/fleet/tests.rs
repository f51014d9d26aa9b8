//! Tests of the errors of a node's methods for groups.

use rafted_value::CommandError;
use rafted_value::error::{NotHappened, UnknownOutcome};

use super::*;
use crate::cluster::tests::cluster_of;

#[test]
fn adding_a_group_waits_for_unreachable_nodes_but_fails_if_too_few_nodes_know_its_type() {
    type Row = (&'static str, &'static [(bool, &'static str)], Option<&'static [&'static str]>);
    let table: [Row; 7] = [
        ("all know the type", &[(true, "t"), (true, "t"), (true, "t")], None),
        ("a majority knows the type", &[(true, "t"), (true, "t"), (true, "")], None),
        ("too few know the type", &[(true, "t"), (true, ""), (true, "other")], Some(&["n2", "n3"])),
        ("two nodes know the type, one of them is down", &[(true, "t"), (false, "t"), (true, "")], None),
        ("all know the type, and two are down", &[(true, "t"), (false, "t"), (false, "t")], None),
        ("one knows the type, the others are down", &[(true, "t"), (false, ""), (false, "")], Some(&["n2", "n3"])),
        ("one knows the type, one other is down", &[(true, "t"), (true, ""), (false, "")], Some(&["n2", "n3"])),
    ];
    for (what, nodes, lacking) in table {
        let mut cluster = cluster_of(nodes);
        let add = Command::AddGroup { group: "g".into(), type_name: "t".into(), replicas: 3, value: None };
        let Reply::Done { index } = cluster.command(add) else { panic!("{what}") };
        let missing = settled(&cluster, "g", index).map(|settled| match settled {
            Err(GroupError::TypeMissing { mut nodes, needed: 2, .. }) => {
                nodes.sort();
                nodes
            }
            other => panic!("{what}: {other:?}"),
        });
        assert_eq!(missing, lacking.map(owned), "{what}");
    }
}

#[test]
fn each_refusal_of_a_group_is_an_error_of_its_own() {
    let name = || "g".to_owned();
    let pending = vec!["n2".to_owned()];
    let table = [
        (Refusal::GroupExists, GroupError::AlreadyExists { name: name() }),
        (Refusal::CleanupOngoing { pending: pending.clone() }, GroupError::CleanupOngoing { name: name(), pending }),
        (Refusal::GroupNotFound, GroupError::NotFound { name: name() }),
        (Refusal::NoNodes, GroupError::NoNodes),
        (Refusal::TooManyInitialValues, GroupError::TooManyWaiting { max: 64 }),
        (Refusal::Outdated, GroupError::Failed("the cluster's state has changed since this was decided".into())),
    ];
    for (refusal, error) in table {
        assert_eq!(group_refused("g", refusal), error);
    }
}

#[test]
fn the_errors_of_groups_say_whether_they_may_have_happened_and_whether_to_try_again() {
    let name = || "g".to_owned();
    let no_leader = || NotHappened::NoLeader { group: "cluster".into(), waited: Duration::ZERO };
    let table = [
        (GroupError::InvalidName { name: name(), max_bytes: 255 }, false, false),
        (GroupError::NoReplicas, false, false),
        (GroupError::UnknownType { type_name: "t".into() }, false, false),
        (GroupError::AlreadyExists { name: name() }, false, false),
        (GroupError::CleanupOngoing { name: name(), pending: Vec::new() }, false, true),
        (GroupError::NotFound { name: name() }, false, false),
        (GroupError::NoNodes, false, true),
        (GroupError::TooManyWaiting { max: 64 }, false, true),
        (GroupError::ValueTooLarge { bytes: 2, max_bytes: 1 }, false, false),
        (GroupError::InvalidValue { reason: "r".into() }, false, false),
        (GroupError::NoLeader { name: name(), waited: Duration::ZERO }, false, false),
        (GroupError::TypeMissing { name: name(), type_name: "t".into(), nodes: Vec::new(), needed: 2 }, false, false),
        (CommandError::NotHappened(no_leader()).into(), false, no_leader().is_retryable()),
        (CommandError::Unknown(UnknownOutcome::Interrupted("gone".into())).into(), true, false),
        (CommandError::Failed("panicked".into()).into(), false, false),
    ];
    for (error, is_unknown, is_retryable) in table {
        assert_eq!((error.is_unknown(), error.is_retryable()), (is_unknown, is_retryable), "{error}");
    }
}
