//! Lets the simulation of all layers record the commands that replicas apply, so that later releases can replay them.

use std::cell::Cell;

use super::Context;

/// Gets the group's name, the name of its value's type, and the context, bytes and reply of a command.
pub type CommandRecorder = fn(&str, &str, &Context<'_>, &[u8], &[u8]);

thread_local! {
    pub(crate) static RECORDER: Cell<Option<CommandRecorder>> = const { Cell::new(None) };
}

/// Records the commands of all simulated nodes of this thread.
pub fn record_commands(recorder: CommandRecorder) {
    RECORDER.set(Some(recorder));
}
