//! Support for the tests of all crates. Large futures are boxed, so that test executables do not compile them again.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[cfg(feature = "fleet")]
pub mod faults;
#[cfg(feature = "fleet")]
pub mod machines;
#[cfg(feature = "fleet")]
pub mod fleet;
#[cfg(feature = "metrics")]
pub mod recorder;
pub mod relay;
#[cfg(feature = "tokio")]
pub mod serializable;
#[cfg(feature = "s3")]
mod s3;
mod process;
mod executables;
mod machine;
mod manual;
mod random;
pub mod wait;

pub use crate::executables::{build_messages, example, link_program, remove_cargo_run_variables};
pub use crate::machine::{bytes_in, copy_directory, free_tcp, free_udp, number_from};
pub use crate::manual::{generated_table, page};
pub use crate::process::Process;
pub use crate::random::Random;
#[cfg(feature = "s3")]
pub use crate::s3::S3Server;
