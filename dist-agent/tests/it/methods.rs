//! Tests agents that are written with `#[agent]`.

mod answers;
mod changes;
#[cfg(feature = "node")]
mod exports;
mod former_names;
mod in_cluster;
mod indexes;
mod mistakes;
mod queries;
mod retiring;
mod steps;
mod timers;
mod transactions;
mod types;
mod unique_values;
#[cfg(feature = "node")]
mod lists;
mod versions;
