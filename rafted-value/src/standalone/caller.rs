//! The sender of a request: a member of the group, or a process outside it.

use std::sync::Arc;

use super::Inner;
use crate::client::GroupClient;
use crate::clock::{Clock, SystemClock};
use crate::error::NotHappened;
use crate::sessions::client_session::ClientSession;

#[derive(Clone)]
pub(super) enum Caller {
    Member(Arc<Inner>),
    Remote(Arc<Remote>),
}

/// The state of a caller that has no replica.
pub(super) struct Remote {
    pub(super) group: String,
    pub(super) client: GroupClient,
    pub(super) session: ClientSession,
    pub(super) clock: SystemClock,
}

impl Caller {
    pub(super) fn group(&self) -> &str {
        match self {
            Self::Member(inner) => &inner.group,
            Self::Remote(remote) => &remote.group,
        }
    }

    /// Fails if the caller is a member that must not send requests any more.
    pub(super) fn client(&self) -> Result<&GroupClient, NotHappened> {
        match self {
            Self::Member(inner) => inner.check_member().map(|()| &inner.member.client),
            Self::Remote(remote) => Ok(&remote.client),
        }
    }

    pub(super) fn session(&self) -> (&ClientSession, &dyn Clock) {
        match self {
            Self::Member(inner) => (&inner.session, &*inner.clock),
            Self::Remote(remote) => (&remote.session, &remote.clock),
        }
    }
}
