//! A client that searches after each of its writes. It is the only writer, so it knows the exact result of each search.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{TryRecvError, channel};
use std::thread;

use serde_json::json;

use super::parcels::{IMPATIENT, INDEXES, PATIENT, Parcels, answered, command, search};
use crate::support::{Client, Cluster, START, until};

const BUSY_PARCELS: u64 = 5;
const WEIGHTS: u64 = 13;

/// The steps of a test. The second argument waits until the client has made and checked a new write.
type Steps<'a> = &'a dyn Fn(&mut Cluster, &dyn Fn());

/// Runs the client during `steps`. The `stable` indexes must never be unknown or incomplete.
pub fn under_load(cluster: &mut Cluster, parcels: &mut Parcels, stable: &[&str], steps: Steps<'_>) {
    let (clients, writes) = (Vec::from_iter(cluster.nodes.iter().map(|node| node.client.clone())), &AtomicU64::new(0));
    thread::scope(|scope| {
        // The client stops when the sender is dropped, so it also stops if a step panics.
        let (_running, stop) = channel::<()>();
        let writer = scope.spawn(move || {
            let mut clients = Vec::from_iter(&clients);
            while stop.try_recv() == Err(TryRecvError::Empty) {
                let number = writes.load(Ordering::Relaxed);
                let (key, weight) = (format!("busy{}", number % BUSY_PARCELS), number % WEIGHTS);
                command(&clients, &format!("q/parcel/{key}"), &json!({"label": {"owner": "busy", "weight": weight}}));
                parcels.0.insert(key, weight);
                clients.rotate_left(1);
                INDEXES.iter().for_each(|index| check(&clients, parcels, index, stable.contains(index)));
                writes.fetch_add(1, Ordering::Relaxed);
            }
        });
        let await_writes = || {
            let before = writes.load(Ordering::Relaxed);
            until(START, "the client makes progress", || {
                assert!(!writer.is_finished(), "the client has failed");
                writes.load(Ordering::Relaxed) > before + 1
            });
        };
        await_writes();
        steps(cluster, &await_writes);
        await_writes();
    });
}

fn check(clients: &[&Client], parcels: &Parcels, index: &str, is_stable: bool) {
    let ask = |target: String| {
        if is_stable {
            let mut clients = clients.iter().cycle();
            Some(until(START, &target, || answered(search(clients.next().unwrap(), &target, &json!({}), PATIENT))))
        } else {
            let response = search(clients[0], &target, &json!({}), IMPATIENT);
            answered(response.filter(|response| ![404, 503].contains(&response.status))).ok()
        }
    };
    let Some(page) = ask(format!("{index}?limit=1000")) else { return };
    // The node may have either revision, but a result must not mix them.
    let allowed = ["indexed", "revised"].map(|program| json!({"agents": parcels.entries(program, index)}));
    assert!(allowed.contains(&page), "{index} has {page}, but the parcels are {:?}", parcels.0);
    if let Some(counted) = ask(format!("{index}/count")) {
        assert_eq!(counted, json!({"count": parcels.0.len()}), "{index}");
    }
}
