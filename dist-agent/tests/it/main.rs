//! Integration tests. Some run nodes as separate processes and use HTTP, and others use agents through the library.
#![allow(clippy::unwrap_used)]

mod in_process;
mod on_every_replica;
mod outside;
mod support;

mod agents_in_process;
mod agents_that_move;
mod assistant;
mod backup_of_one_moment;
mod backup_over_http;
mod bad_starts;
mod balancing;
mod budgets;
mod built_nodes;
mod changed_types;
#[cfg(unix)]
mod chat;
mod clients_in_process;
mod clients_over_http;
mod cluster_over_http;
mod command_costs;
mod corrected_over_http;
mod damaged_tables;
mod decided;
mod decided_limits;
mod decided_upgrades;
#[cfg(unix)]
mod developing;
#[cfg(feature = "workers")]
mod devices;
mod effects;
mod effects_in_order;
mod end_users;
mod ending;
mod ending_over_http;
mod environment;
mod errors_over_http;
mod events_over_http;
mod examples;
mod finding;
mod finding_over_http;
mod first_steps;
mod forgotten_versions;
mod history_over_http;
mod http_sinks;
mod idempotency;
mod indexing;
mod joining;
mod keys;
mod large_bursts;
#[cfg(unix)]
mod last_backup;
#[cfg(unix)]
mod listening;
#[cfg(unix)]
mod loading;
#[cfg(unix)]
mod failing_disk;
mod manual;
mod many_tenants;
mod market;
mod max_age;
mod methods;
mod methods_over_http;
mod metrics_over_http;
mod numbers_over_http;
#[cfg(unix)]
mod parked_over_http;
mod partial_restores;
mod purging;
mod quota_bytes;
mod recovery_over_http;
mod redundancy;
#[cfg(unix)]
mod rehearsing;
#[cfg(unix)]
mod releases;
mod replacing;
mod resizing_over_http;
#[cfg(unix)]
mod secrets;
mod settings_by_file;
mod slow_agents;
mod slow_sinks;
#[cfg(unix)]
mod starting;
mod stopping;
#[cfg(unix)]
mod support_desk;
mod test_kit;
#[cfg(feature = "otel")]
mod traces_over_http;
mod upgrades;
#[cfg(feature = "workers")]
mod state_store;
mod versions_over_http;
mod wal_commands;
#[cfg(unix)]
mod watching_keys;
#[cfg(unix)]
mod watching_over_http;
