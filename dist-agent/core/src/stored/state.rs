//! An agent's state as its module (agent type) encoded it, and the errors that can occur when a state is read or a
//! handler runs.

use rafted_value::UpgradeError;

use crate::error::cause::Cause;

/// An encoded state, and the version of the module that wrote it.
#[derive(Debug, Clone, Copy)]
pub struct StoredState<'a> {
    pub version: u32,
    /// The id of the state's format; 0 if it is not known.
    pub form: u32,
    pub bytes: &'a [u8],
}

rafted_value::messages! {
    /// Why a handler did not complete. The agent is unchanged.
    #[derive(Eq)]
    pub enum HandlerError {
        /// The bytes are not a valid command or query of this module.
        Malformed(String),
        /// The handler panicked, or its state cannot be read or written.
        Failed(String),
        /// The state's version is known to this program, but the state is not in the format that the program has for
        /// that version. This means that the state type was changed without increasing the module's version.
        OtherFormat(String),
        /// This program does not support the version of the data: the command is too new or too old, or the state is
        /// too new. Nodes with another version of the program may be able to run the command.
        Unable(String),
        /// The state has an older version, which this program no longer reads.
        Outdated(String),
        /// The handler's effects have no room now. Only decisions contain this error.
        OutboxFull,
        /// The handler's outcome would add data while a node is full.
        WouldGrow,
        /// The command needs an agent, and there is none.
        NotFound,
        /// The command creates an agent, which exists already.
        Exists,
        /// The handler needs newer forms than its command has. The log never contains this error, or the next one.
        TooEarly(String),
        /// The app does not have the method, which a newer app may have.
        MissingMethod(String),
    }
}

impl std::fmt::Display for HandlerError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Malformed(reason)
            | Self::Failed(reason)
            | Self::OtherFormat(reason)
            | Self::Unable(reason)
            | Self::Outdated(reason) => reason,
            Self::TooEarly(start) | Self::MissingMethod(start) => {
                return f.write_str(&Cause::UPGRADE_PENDING.complete(start.clone()));
            }
            Self::NotFound => "the agent does not exist",
            Self::Exists => "the agent exists already",
            Self::OutboxFull => "the agent has too many effects waiting",
            Self::WouldGrow => "the agent would grow while a node is full",
        })
    }
}

/// Ends the running handler with this error. Users' methods thus need not pass on errors that they cannot handle.
pub(crate) fn abort(error: HandlerError) -> ! {
    std::panic::resume_unwind(Box::new(error))
}

pub(crate) fn unable(error: UpgradeError) -> HandlerError {
    match error {
        // The bytes are invalid for the version that they claim to have, so no other program can read them either.
        UpgradeError::Malformed(error) => HandlerError::Malformed(error.to_string()),
        error => HandlerError::Unable(error.to_string()),
    }
}

/// The error of a handler that uses `feature` before the forms of its command allow that.
pub(crate) fn too_early(feature: &str) -> HandlerError {
    HandlerError::TooEarly(format!("{feature} needs newer data formats than the sender has used:"))
}

pub(crate) fn failed(error: impl std::fmt::Display) -> HandlerError {
    HandlerError::Failed(error.to_string())
}
