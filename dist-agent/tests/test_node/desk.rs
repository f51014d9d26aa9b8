//! Shows how to add fields and commands to an agent, here a ticket of a support desk. Compare `version_1.rs`,
//! `version_2.rs` and `version_3.rs`, which are three successive versions of the same file. `#[since(N)]` marks each
//! field or command that was added in version N.
//!
//! The environment variable `DESK_VERSION` selects the version. The default is 3.

mod version_1;
mod version_2;
mod version_3;

use std::process::ExitCode;

use dist_agent::Node;

pub fn main() -> ExitCode {
    match std::env::var("DESK_VERSION").as_deref() {
        Ok("1") => Node::builder().agent::<version_1::Ticket>().main(),
        Ok("2") => Node::builder().agent::<version_2::Ticket>().main(),
        _ => Node::builder().agent::<version_3::Ticket>().show_state::<version_3::Ticket>().main(),
    }
}
