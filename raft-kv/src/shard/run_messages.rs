//! The message that carries a user's command to its key.

use crate::envelope::Uncut;
pub use crate::keyed_value::Precondition;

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
