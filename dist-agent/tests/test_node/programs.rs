//! All node programs that only tests run. They share one executable, because each executable links the whole node.
//!
//! The name under which the executable is called selects the program. `testkit::link_program` creates these names.

mod box_office;
mod browsing;
mod changed_market;
mod chaos;
mod corrected;
mod desk;
mod mixed;
mod parcels;
mod refusing;
mod support_desk;
mod trait_bank;
mod year;

use std::{env, path::PathBuf, process::ExitCode};

/// The allocator that the manual recommends.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let path = PathBuf::from(env::args_os().next().unwrap_or_default());
    match &*path.file_stem().unwrap_or_default().to_string_lossy() {
        "box_office" => box_office::main(),
        "browsing" => browsing::main(),
        "changed_market" => changed_market::main(),
        "chaos" => chaos::main(),
        "corrected" => corrected::main(),
        "desk" => desk::main(),
        "mixed" => mixed::main(),
        "parcels" => parcels::main(),
        "refusing" => refusing::main(),
        "saas" => year::first::main(),
        "support_desk" => support_desk::main(),
        "trait_bank" => trait_bank::main(),
        "year" => year::main(),
        other => {
            eprintln!(
                "no program is named {other}: run a link to this file that has the name of a module in {}",
                file!()
            );
            ExitCode::FAILURE
        }
    }
}
