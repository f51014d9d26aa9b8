//! Integration tests of groups with several nodes. Most tests run all nodes in one process.

#![allow(clippy::unwrap_used, missing_docs, reason = "tests")]

mod callers;
mod changed_code;
mod changed_types;
mod clocks;
mod cluster;
mod containment;
mod defaults;
mod exactly_once;
mod exports;
mod failures;
mod group;
mod hooks;
mod hub;
mod identity;
mod large_answers;
mod large_commands;
mod logs;
mod long_links;
mod members;
mod membership;
mod metrics;
mod queue;
mod quic;
mod recovery;
mod rolled_back;
mod settings;
mod sharing;
mod site;
mod size_exemption;
mod sleeping;
mod snapshots;
mod stale;
mod staleness;
mod telemetry;
mod versions;
