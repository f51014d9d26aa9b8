//! The error of a backup or a restore.

use std::fmt::Display;
use std::path::Path;

use dist_agent_api::Code;
use dist_agent_api::bodies::Detail;
use dist_agent_core::node_support::text_file::FileError;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No node could handle a request. With `answered`, at least one has sent an error.
    #[error("{message}")]
    NoNode { message: String, answered: bool },
    /// A node has answered with an error. The code is `None` if this program does not know it.
    #[error("{message}")]
    Refused { code: Option<Code>, detail: Option<Detail>, message: String },
    /// The user's input is invalid.
    #[error("{0}")]
    Input(String),
    #[error(transparent)]
    File(#[from] FileError),
    /// A repository cannot be accessed, is damaged, or refuses a point.
    #[error("{0}")]
    Repository(String),
    /// The nodes' program has other types than the backup.
    #[error(
        "nothing is restored, because the nodes' program would misread the backup:\n{0}\nStart empty nodes with the \
         program that has written the backup, or with one that marks these changes. If the backup has no such data, \
         add --ignore-types"
    )]
    OtherTypes(String),
    /// A restore has stopped early. Some agents may already be restored.
    #[error(
        "{0}\nThe restore is not finished: run it again. Until then, the timers and effects of restored agents wait, \
         and a whole restore blocks the clients. To give it up, run `ctl restore --end`"
    )]
    Unfinished(Box<Error>),
    /// A restore has written all its data, but could not report its end to the cluster.
    #[error(
        "{0}\nThe restore is finished, so do not repeat it. But the cluster may still wait: run `ctl restore --end`"
    )]
    NotEnded(Box<Error>),
}

impl Error {
    /// The code with which a node has refused the request.
    pub fn code(&self) -> Option<Code> {
        if let Self::Refused { code, .. } = self { *code } else { None }
    }

    /// Whether a shard has lost its checkpoint, so that the backup must begin again.
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::Refused { detail: Some(Detail::BackUpAgain), .. })
    }

    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            Self::NoNode { .. } | Self::Refused { code: Some(Code::Overloaded | Code::UnknownOutcome), .. } => true,
            Self::Refused { detail, .. } => *detail == Some(Detail::NotPaused),
            _ => false,
        }
    }

    pub(crate) fn of_answer(reason: &dyn Display) -> Self {
        file_error(Path::new("a node's answer"), reason)
    }
}

pub fn file_error(path: &Path, reason: &dyn Display) -> Error {
    FileError::new(path, reason).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_retried_if_the_shards_could_not_be_paused() {
        let wrong_state = |detail| Error::Refused { code: Some(Code::WrongState), detail, message: String::new() };
        assert!(wrong_state(Some(Detail::NotPaused)).is_temporary());
        assert!(!wrong_state(Some(Detail::BackUpAgain)).is_temporary());
    }
}
