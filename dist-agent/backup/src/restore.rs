//! Restores a backup or a part of it. `machine.rs` has all rules, and [`run`] connects it with a file and a cluster.
//!
//! A restore first writes the agents, and *holds* (pauses) their timers and their effects (outgoing messages). When
//! all are written, it releases the timers and effects.
//!
//! The cluster may already have agents that differ from their saved copies. In that case, some saved effects may have
//! run since the backup. The restore then sends no saved effect, so that none runs twice. It keeps the effects as *dead
//! letters*, which an operator can send or drop later. The restore of a part always does so, because it does not
//! compare the agents outside the part.

pub mod offline;
pub mod point;
mod machine;
mod writing;
mod survey;
mod histories;
mod record;
mod releasing;
mod only;
mod row_check;
mod row_pages;
mod window;
mod report;

pub use self::histories::keep_text;
pub use self::machine::Options;
use self::machine::{Restore, Step};
pub use self::only::Only;
pub use self::record::unfinished;
pub use self::report::{Effects, Ending, Failures, Report};
pub(crate) use self::row_pages::RowPages;
use crate::Error;
use crate::file::BackupFile;
use crate::nodes::Nodes;

/// Restores a backup. An interrupted restore can be repeated: agents and keys that were already restored are either
/// kept, or overwritten with the same data.
pub fn run(nodes: &dyn Nodes, file: &BackupFile, options: Options) -> Result<Report, Error> {
    let mut restore = Restore::new(options);
    let mut finish = || loop {
        match until_input(&mut restore, nodes)? {
            Step::Read(pass) => {
                file.for_each_block(pass, |block, bytes| {
                    until_input(&mut restore, nodes)?;
                    restore.take_block(block, bytes).map_err(|reason| file.error(&reason))
                })?;
                restore.end_pass(file.bytes());
            }
            _ => return Ok(()),
        }
    };
    let result = finish();
    restore.finish(result)
}

/// Carries out steps until one needs the file, or the restore has ended.
fn until_input(restore: &mut Restore, nodes: &dyn Nodes) -> Result<Step, Error> {
    loop {
        match restore.next_step()? {
            Step::Note(text) => nodes.note(&text),
            Step::Send(ticket, request, pause) => nodes.start(ticket, request, pause),
            Step::Wait => {
                let (ticket, result) = nodes.wait();
                restore.take_answer(ticket, result, nodes.now());
            }
            step @ (Step::Read(_) | Step::NextBlock | Step::Done) => return Ok(step),
        }
    }
}
