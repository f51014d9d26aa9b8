//! Tests today's program beside nodes that are too old for it, and old programs on data that it has opened.

use super::recorded::{NODES, PREVIOUS, PREVIOUS_FORMS, Recorded, released, today};
use crate::support::{START, until};

/// Starts today's program as one node, while n1 and n2 are older. It must exit, and print what to do.
fn is_refused(cluster: &mut Recorded, at: usize) {
    cluster.spawn(today(), at);
    let (code, logged) = (cluster.wait_for_exit(at), cluster.logged(at));
    assert_eq!(code, Some(2), "{logged}");
    let message = logged.lines().find(|line| line.contains("stop all nodes") && line.contains("ctl upgrade release"));
    let mut words = message.unwrap_or_else(|| panic!("no remedy:\n{logged}")).split(|c: char| !c.is_alphanumeric());
    assert!(words.any(|word| ["n1", "n2"].contains(&word)), "the older node is not named:\n{logged}");
}

fn a_new_node_changes_nothing_among(commit: &str, set: &str) {
    let Some(old) = released(commit) else { return };
    let mut cluster = Recorded::unpack(set);
    cluster.start(&old, &[0, 1, 2]);
    cluster.write();

    // The node with the empty directory tries to join.
    is_refused(&mut cluster, NODES);
    assert_eq!(cluster.get("/v1/nodes")["nodes"].as_array().unwrap().len(), NODES);

    cluster.stop(&[2]);
    is_refused(&mut cluster, 2);
    cluster.write();
    cluster.start(&old, &[2]);
    cluster.write();
    cluster.check();

    // Without n1, each group needs the directory that the new program has opened.
    cluster.stop(&[0]);
    cluster.write();
    cluster.check();
}

#[test]
#[ignore = "long"]
fn a_new_node_exits_among_nodes_of_forms_5() {
    a_new_node_changes_nothing_among("0c6a255", "0c6a2556");
}

#[test]
#[ignore = "long"]
fn a_new_node_exits_among_nodes_of_forms_1() {
    a_new_node_changes_nothing_among("d6d6b13", "d6d6b13");
}

#[test]
#[ignore = "long"]
fn a_cluster_that_is_held_at_forms_5_opens_only_after_all_nodes_have_stopped() {
    let Some(previous) = released(PREVIOUS) else { return };
    let mut cluster = Recorded::unpack("fc660eca-held-at-forms-5");
    cluster.start(&previous, &[0, 1, 2]);
    cluster.stop(&[2]);
    is_refused(&mut cluster, 2);
    cluster.write();
    assert_eq!(cluster.upgrade()["forms"], 5);

    cluster.stop(&[0, 1]);
    cluster.start(today(), &[0, 1, 2]);
    cluster.wait_for_forms(PREVIOUS_FORMS);
    assert_eq!(cluster.upgrade()["held"], true);
    cluster.write();
    cluster.check();
}

fn the_old_program_refuses_raised_data(commit: &str, set: &str) {
    let Some(old) = released(commit) else { return };
    let mut cluster = Recorded::unpack(set);
    cluster.start(today(), &[0, 1, 2]);
    cluster.wait_for_forms(PREVIOUS_FORMS);
    cluster.write();
    cluster.stop(&[0, 1, 2]);

    (0..NODES).for_each(|at| cluster.spawn(&old, at));
    // The old program exits if it cannot read the cluster's group. Otherwise, it runs without the other replicas.
    for at in 0..NODES {
        let exit = until(START, "the old program refuses the data", || match cluster.status(at) {
            None if !cluster.logged(at).contains("stored replica did not start") => Err(cluster.logged(at)),
            exit => Ok(exit),
        });
        assert!(exit.is_none_or(|exit| exit.code() == Some(1)), "{exit:?}\n{}", cluster.logged(at));
    }
    // If one of these writes ran, the check below would get another answer.
    let writes = [("POST", "/v1/agents/free/counter/all-rounds/command"), ("PUT", "/v1/kv/plain/in-log0")];
    for (method, path) in writes {
        let response = cluster.client(0).try_send(method, path, &[("X-Timeout-Ms", "2000")], Some(br#"{"add": 1}"#));
        assert!(response.as_ref().is_none_or(|response| response.status >= 500), "{response:?}");
    }
    cluster.kill_all();

    cluster.start(today(), &[0, 1, 2]);
    cluster.write();
    cluster.check();
    cluster.wait_for_timer();
    cluster.wait_for_effects();
}

#[test]
#[ignore = "long"]
fn the_program_of_forms_1_refuses_raised_data_and_leaves_it_whole() {
    the_old_program_refuses_raised_data("d6d6b13", "d6d6b13");
}

#[test]
#[ignore = "long"]
fn the_program_of_forms_5_refuses_raised_data_and_leaves_it_whole() {
    the_old_program_refuses_raised_data("0c6a255", "0c6a2556");
}
