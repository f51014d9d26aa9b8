//! Tests with several nodes in one process, over QUIC. Most use a simulated network and virtual time, and some use the
//! loopback interface.

#![allow(clippy::unwrap_used)]

mod harness;

mod bad_input;
mod balancing;
mod bootstrap;
mod changed_code;
mod changed_types;
mod clients;
mod clocks;
mod cluster_recovery;
mod damage;
mod draining;
mod events;
mod example;
mod exports;
mod failover;
mod failure_detection;
mod failures;
mod group_config;
mod group_creation;
mod groups;
mod health;
mod hibernation;
mod initial_values;
mod membership;
mod recovery;
mod redundancy;
mod rejoining;
mod removal;
mod seeds;
mod slow_replicas;
mod storage;
mod upgrades;
