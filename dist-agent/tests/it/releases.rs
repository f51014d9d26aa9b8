//! Tests that the data of all releases opens. The real programs have written the sets in `releases/sets`, and
//! `releases/record.py` records another one. Each set has snapshots, entries after them, idempotency keys and timers,
//! and from forms 3 on also pending effects and dead letters. Its nodes were killed.

mod closed_cluster;
mod idempotency;
mod ledger;
mod old_programs;
mod rolling;

pub mod recorded;

use self::recorded::{PREVIOUS_FORMS, Recorded, today};

/// Opens a set with two of its three nodes, adds the third, finalizes the upgrade, and restarts all nodes.
fn opens_whole(set: &str, is_held: bool) {
    let mut cluster = Recorded::unpack(set);
    cluster.start(today(), &[0, 1]);
    cluster.wait_for_forms(PREVIOUS_FORMS);
    cluster.write();
    cluster.check();
    cluster.wait_for_timer();

    cluster.start(today(), &[2]);
    assert_eq!(cluster.upgrade()["held"], is_held);
    assert_eq!(cluster.upgrade()["forms"], PREVIOUS_FORMS);
    cluster.write();
    if is_held {
        cluster.ctl("upgrade hold --end");
    }
    cluster.release();
    cluster.write();

    cluster.stop(&[0, 1, 2]);
    cluster.start(today(), &[0, 1, 2]);
    assert_eq!(cluster.upgrade()["forms"], PREVIOUS_FORMS + 1);
    cluster.write();
    cluster.check();
    cluster.wait_for_effects();
}

#[test]
#[ignore = "long"]
fn the_data_of_forms_1_opens() {
    opens_whole("d6d6b13", false);
}

#[test]
#[ignore = "long"]
fn the_data_of_forms_2_opens() {
    opens_whole("f6b3104", false);
}

#[test]
#[ignore = "long"]
fn the_data_of_forms_3_opens() {
    opens_whole("bed0190d", false);
}

#[test]
#[ignore = "long"]
fn the_data_of_forms_4_opens() {
    opens_whole("579527fe", false);
}

#[test]
#[ignore = "long"]
fn the_data_of_forms_5_opens() {
    opens_whole("0c6a2556", false);
}

#[test]
#[ignore = "long"]
fn the_data_of_forms_6_opens() {
    opens_whole("fc660eca", false);
}

/// `fc660eca` has opened the data of `0c6a2556`, and the upgrade is on hold.
#[test]
#[ignore = "long"]
fn heavy_the_data_of_an_upgrade_that_is_held_at_forms_5_opens() {
    opens_whole("fc660eca-held-at-forms-5", true);
}

/// `fc660eca` has opened the data of `bed0190d`. The hold began just after the upgrade was finalized, so the cluster
/// has forms 6, but only the agents' shard has commands of these forms.
#[test]
#[ignore = "long"]
fn heavy_the_data_of_a_hold_that_has_left_groups_at_older_forms_opens() {
    opens_whole("fc660eca-held-with-older-groups", true);
}
