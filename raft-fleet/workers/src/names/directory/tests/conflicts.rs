//! Tests a name that was registered on both sides of a network partition. The partition heals in steps, so different
//! nodes resolve the conflict, and they choose different winners.

use super::*;

#[test]
fn the_newest_worker_is_left_if_two_registrars_have_chosen_different_winners() {
    let mut nodes = Cluster::new(4);
    for side in [[0, 1], [2, 3]] {
        nodes.list(&side);
        assert!(matches!(nodes.register("a", b""), Answer::Registered(_)));
    }
    // The second registration wins on these nodes, because its run is newer.
    nodes.list(&[0, 2]);
    // Restart the first registration's worker, which then wins on the other two nodes.
    nodes.list(&[1]);
    let Run { token, host } = nodes.find("a").unwrap();
    nodes.running.remove(&("a".into(), Run { token, host }));
    nodes.events.push_back((1, Event::Ended { name: "a".into(), token, again: true }));
    nodes.work();
    nodes.list(&[1, 3]);
    let newest = nodes.find("a");

    nodes.list(&[0, 1, 2, 3]);
    assert_eq!(nodes.runs("a"), [1]);
    assert_eq!(nodes.find("a"), newest);
}

#[test]
fn a_worker_is_restarted_if_it_wins_after_it_was_ordered_to_end() {
    for (is_on_registrar, is_still_ending) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut nodes = Cluster::new(3);
        let (name, slot, [registrar, other, late]) = (Name::from("a"), Slot::of("a"), nodes.nodes_of("a"));
        let hosts = if is_on_registrar { [other, registrar] } else { [registrar, other] };
        let [older, newer] = hosts.map(|host| {
            nodes.list(&[host]);
            nodes.register("a", b"");
            nodes.directories[host].states.record("a").unwrap().clone()
        });
        // The older worker has won on its own host. The newer worker has won on the node that reports late.
        for (node, winner, loser) in [(hosts[0], &older, &newer), (late, &newer, &older)] {
            let state = nodes.directories[node].states.get_or_insert_with(slot, SlotState::default);
            state.put(name.clone(), winner.clone());
            state.history.add(loser.origin);
        }
        (nodes.muted, nodes.holds) = (Some(late), is_still_ending);
        nodes.list(&[0, 1, 2]);
        assert_eq!(nodes.runs("a"), [hosts[0]]);

        nodes.muted = None;
        nodes.pass(Duration::from_secs(1));
        nodes.release();
        nodes.pass(Duration::from_secs(1));
        assert_eq!(nodes.runs("a"), [registrar], "on registrar: {is_on_registrar}, ending: {is_still_ending}");
        assert!(nodes.find("a") > Some(newer.run));
    }
}

fn registration() -> Call {
    Call::Register { name: "a".into(), args: Bytes::from([1]) }
}

#[test]
fn a_returning_node_assigns_no_name_before_it_has_the_records_of_the_majority() {
    let mut nodes = Cluster::new(3);
    let [returning, host, other] = nodes.nodes_of("a");
    nodes.list(&[host, other]);
    nodes.register("a", b"");
    let winner = nodes.find("a").unwrap();
    // A message with the majority's clock arrives before the new list.
    nodes.directories[returning].nodes.advance_clock(winner.token);
    let ticket = nodes.begin(returning, registration());
    assert!(matches!(nodes.answers[&ticket], Answer::Elsewhere { .. }));
    // The list arrives before the host's report.
    nodes.muted = Some(host);
    nodes.list(&[0, 1, 2]);
    assert!(matches!(nodes.register("a", b""), Answer::Elsewhere { .. }));
    nodes.muted = None;
    nodes.pass(Duration::from_secs(1));
    assert_eq!(nodes.register("a", b""), Answer::Taken(winner));
}

#[test]
fn a_later_registration_in_the_minority_loses_even_if_its_start_outlasts_the_partition() {
    for is_slow in [false, true] {
        let mut nodes = Cluster::new(3);
        let [cut_off, host, other] = nodes.nodes_of("a");
        nodes.list(&[host, other]);
        nodes.register("a", b"");
        let (winner, hosts) = (nodes.find("a"), nodes.runs("a"));
        nodes.holds = is_slow;
        nodes.begin(cut_off, registration());
        assert_eq!(nodes.runs("a").len(), 2);
        nodes.list(&[0, 1, 2]);
        nodes.release();
        assert_eq!((nodes.find("a"), nodes.runs("a")), (winner, hosts), "slow: {is_slow}");
    }
}

#[test]
fn an_overflow_of_the_token_counter_delays_requests_only_until_the_list_is_read() {
    let mut nodes = Cluster::new(3);
    nodes.directories.iter_mut().for_each(|directory| directory.nodes.advance_clock(1 << 40));
    assert!(matches!(nodes.register("a", b""), Answer::Elsewhere { .. }));
    nodes.pass(Duration::from_secs(1));
    assert!(matches!(nodes.register("a", b""), Answer::Registered(_)));
}

#[test]
fn a_registration_gets_the_outcome_of_its_start_although_its_registrar_changes() {
    for (mode, fails) in [Mode::Consistent, Mode::Available].into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let mut nodes = Cluster::of(mode, 3);
        let (second, settled) = (nodes.registrar("a"), Duration::from_secs(10));
        nodes.list(&Vec::from_iter((0..3).filter(|node| *node != second)));
        nodes.pass(settled);
        let first = nodes.registrar("a");
        nodes.holds = true;
        let name = Name::from("a");
        let ticket = nodes.begin(first, Call::Register { name: name.clone(), args: [].into() });
        nodes.list(&[0, 1, 2]);
        nodes.pass(settled);
        assert_eq!(nodes.answers.get(&ticket), None, "the worker is still starting");

        let run = nodes.find("a").expect("the new registrar reserves the name");
        if fails {
            nodes.running.clear();
            nodes.held = vec![(first, Event::Started { name, token: run.token, result: Err("no".into()) })];
        }
        nodes.release();
        let expected =
            if fails { (Answer::StartFailed("no".into()), None) } else { (Answer::Lost(Some(run)), Some(run)) };
        assert_eq!((nodes.answers.remove(&ticket).unwrap(), nodes.find("a")), expected, "{mode:?}");
    }
}
