//! The message that carries a user's command to its key.

use crate::envelope::Uncut;

rafted_value::messages! {
    /// A user's command on one key.
    pub struct Run<C> {
        /// The key.
        pub key: String,
        /// The precondition for the key.
        pub precondition: Precondition,
        /// The client name and serial number that make the request run only once, if the caller has set them.
        pub once: Option<Once>,
        /// The command.
        #[rkyv(with = Uncut)]
        pub command: C,
    }

    /// A precondition for a command on a key.
    #[derive(Copy, Eq, Default)]
    pub enum Precondition {
        /// There is no precondition.
        #[default]
        None,
        /// The key has a value.
        Present,
        /// The key has no value.
        Absent,
        /// The key has a value with this version.
        VersionIs(u64),
    }

    /// The id that a client has given to a request. With an id, the request runs only once, even if it is sent many
    /// times.
    #[derive(Eq)]
    pub struct Once {
        /// The name of the client. An optional prefix says how long the key must remember the client: see
        /// [`Once::kept_for`].
        pub client: String,
        /// The number of the request, unique for this client and key.
        pub serial: u64,
        /// A hash of the request, used to detect that the client has reused `serial` for a different request.
        pub fingerprint: u64,
    }
}

impl Precondition {
    /// Whether the precondition holds for a key with this version.
    pub fn holds(self, version: Option<u64>) -> bool {
        match self {
            Self::None => true,
            Self::Present => version.is_some(),
            Self::Absent => version.is_none(),
            Self::VersionIs(expected) => version == Some(expected),
        }
    }
}
