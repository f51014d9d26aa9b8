//! The basic types that describe named workers.
//!
//! A *run* begins when a node starts a named worker, and lasts until the worker ends or moves. A *registration* gives a
//! name to a worker. It lasts until the name is freed, and can span several runs. A name's *registrar* is the node that
//! decides which worker has the name.

use std::sync::Arc;
use std::time::Duration;

/// The name of a worker in a registry.
pub(crate) type Name = Arc<str>;
/// The encoded arguments or state of a worker. Only code that knows the worker's type can decode them.
pub(crate) type Bytes = Arc<[u8]>;
/// The time since the registry started on this node, including time during which the machine was suspended. The
/// `Directory`, which is the state machine that manages the names, gets the current time with each event.
pub(crate) type Time = Duration;

wire! {
    /// Identifies a process: `node_id` is the ID of its data directory, and `boot` counts the processes that have been
    /// started with that directory.
    #[derive(Copy, Eq, PartialOrd, Ord, Hash)]
    pub(crate) struct ProcessId {
        pub(crate) node_id: u64,
        pub(crate) boot: u64,
    }
}

wire! {
    /// Identifies a run of a worker. If two runs claim the same name, the greater run (by token, then by host) keeps
    /// the name.
    #[derive(Copy, Eq, PartialOrd, Ord, Hash)]
    pub(crate) struct Run {
        /// A number that increases with each run of a name, as long as the name's registrar stays the same.
        pub(crate) token: u64,
        pub(crate) host: ProcessId,
    }
}

wire! {
    /// A registered worker.
    #[derive(Eq)]
    pub(crate) struct Record {
        /// Identifies the registration. While the worker starts for the first time, `origin` equals `run`. When that
        /// start has succeeded, the registrar gives `origin` a new token. After that, `origin` never changes, even if
        /// the worker is restarted. For an attached worker (see `args`), `origin` keeps the token of `run`.
        pub(crate) origin: Run,
        pub(crate) run: Run,
        /// The arguments with which any node can start the worker. `None` for an attached worker, which is one of the
        /// application's own tasks and cannot be restarted.
        pub(crate) args: Option<Bytes>,
    }
}

impl Record {
    /// The approximate size of the record and its name in a message.
    pub(crate) fn bytes(&self, name: &str) -> usize {
        size_of::<(Name, Record)>() + name.len() + self.args.as_ref().map_or(0, |args| args.len())
    }
}
