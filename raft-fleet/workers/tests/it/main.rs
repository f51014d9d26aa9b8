//! Tests of the public API of live workers, both within one process and on the nodes of a fleet.

#![allow(clippy::unwrap_used)]

mod stress;
mod usage;
mod device;
mod edges;
mod examples;
mod groups;
mod test_worker;
mod regressions;
#[cfg(feature = "fleet")]
mod changed_types;
#[cfg(feature = "fleet")]
mod names;
#[cfg(feature = "fleet")]
mod nodes;
mod overview;
#[cfg(all(unix, feature = "fleet"))]
mod processes;
mod races;
