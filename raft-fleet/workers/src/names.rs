//! Worker names that are unique across the nodes of a fleet. This module does no I/O: it takes events, and returns
//! calls and effects for its caller to perform.
//!
//! A *slot* is a hash bucket of names. A *run* is one execution of a worker on one host. Each run has a *token*, a
//! number that is higher than those of all earlier runs under the same name. An *attached* worker is an existing task
//! that has requested a name for its inbox. It cannot move or be restarted.
//!
//! ```text
//! name --hash--> slot --rendezvous hashing over the committed list of nodes--> registrar, two copies
//!
//! the registrar   the node that owns the slot: it assigns the slot's names, and runs their workers
//! the copies      replicas of the slot on two other nodes, with the data that is needed to restart the workers
//! other hosts     nodes that run the slot's attached workers, or workers that have not yet moved to the registrar
//! ```
//!
//! When a node becomes the registrar of a slot, it first asks all nodes what they know about the slot ([`directory`]).
//! Because it asks all of them, it does not need to know which nodes were the former registrars. Each node answers with
//! a report, and a single rule merges all reports ([`slot_state`]). If reports disagree about a worker, the report from
//! the worker's host wins.
//!
//! With this design, names need no entries in a Raft log. The price is that two workers may have the same name during a
//! network partition. A registry (a set of named workers) can run in consistent mode, which uses leases to prevent such
//! duplicates ([`lease`]).

/// Defines types that nodes send to each other. Without the `fleet` feature, only tests use these types, and nothing is
/// sent.
#[cfg(feature = "fleet")]
macro_rules! wire {
    ($($item:item)*) => { raft_fleet::rafted_value::messages! { $($item)* } };
}
#[cfg(not(feature = "fleet"))]
macro_rules! wire {
    ($($item:item)*) => { $(#[derive(Debug, Clone, PartialEq)] $item)* };
}

pub(crate) mod directory;
pub(crate) mod copies;
pub(crate) mod call;
pub(crate) mod slot_state;
pub(crate) mod records;
pub(crate) mod history;
pub(crate) mod lease;
pub(crate) mod definition;
pub(crate) mod by_run;
pub(crate) mod by_slot;
pub(crate) mod slots;
pub(crate) mod run;
