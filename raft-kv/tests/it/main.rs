//! Integration tests of the behaviour that users rely on. Some run several nodes, and others compare shards with a
//! simple model.
#![allow(clippy::unwrap_used)]

mod backups;
mod balancing;
mod changed_code;
mod defaults;
mod clients;
mod clocks;
mod copying;
mod example;
mod features;
mod format;
mod hooks;
mod many;
mod max_age;
mod moves;
mod moves_model;
mod nodes;
mod rows;
mod searching;
mod shard_model;
mod timeouts;
mod transactions;
mod upgrades;
mod watching;
mod watching_prefixes;

mod harness;
mod values;
