//! [dist-agent]: https://github.com/dist-agent/dist-agent/blob/main/dist-agent/README.md#live-workers
//! [Guarantees]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/guarantees.md
//! [Performance]: https://github.com/dist-agent/dist-agent/blob/main/docs/performance.md
//! [`raft_fleet::Fleet`]: https://docs.rs/raft-fleet/latest/raft_fleet/struct.Fleet.html
//! [`StateStore`]: https://docs.rs/fleet-workers/latest/fleet_workers/saving/trait.StateStore.html
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(feature = "fleet"), allow(dead_code, reason = "some items are used only between nodes"))]

// The modules are in dependency order: a module uses only modules that are declared below it.
#[cfg(feature = "fleet")]
mod remote;
#[cfg(test)]
mod simulation;
#[cfg(test)]
#[cfg(feature = "fleet")]
mod thread_races;
#[cfg(feature = "fleet")]
mod registry;
#[cfg(feature = "fleet")]
mod delivery;
mod workers;
mod attached;
mod each;
mod make;
mod group;
mod everyone;
mod ask;
mod hosting;
mod local_group;
mod host;
mod handover;
mod supervisor_task;
mod worker;
mod guard;
mod polls;
mod on_drop;
mod context;
mod overview;
mod undelivered;
mod state_store;
mod mailbox;
mod lease_timer;
mod sizing;
mod balance;
mod supervisor;
mod error;
mod stop_reason;
mod config;
#[cfg(feature = "fleet")]
mod wire;
#[cfg(any(test, feature = "fleet"))]
mod names;
mod fnv;

pub use crate::attached::Attached;
pub use crate::balance::Balance;
pub use crate::each::Each;
pub use crate::error::{AskError, NotHappened, TellError};
pub use crate::group::Group;
#[cfg(feature = "fleet")]
pub use crate::registry::{MovableWorker, Nodes, Registry};
#[doc(no_inline)]
pub use crate::saving::MemoryStateStore;
pub use crate::sizing::Size;
pub use crate::stop_reason::StopReason;
pub use crate::supervisor::{Restart, Strategy, When};
pub use crate::worker::core::{Ref, WorkerContext};
pub use crate::worker::inbox::{Inbox, Received, ReplyTo};
pub use crate::worker::{Failure, Handoff, Origin, Worker};
pub use crate::workers::Workers;
#[cfg(feature = "fleet")]
#[doc(no_inline)]
pub use crate::{errors::NameError, monitoring::NameEvent};

// For programs that monitor their threads.
#[doc(hidden)]
pub use crate::polls::observe_polls;

/// The request and builder types that this crate's methods return. Most of them start their work when they are awaited.
pub mod requests {
    pub use crate::ask::{Ask, Asking, Tell, Telling};
    pub use crate::everyone::{AskEveryone, TellEveryone};
    pub use crate::make::{GroupBuilder, Together};
    #[cfg(feature = "fleet")]
    pub use crate::registry::{Attach, RegistryBuilder};
    #[cfg(feature = "fleet")]
    pub use crate::remote::builder::FleetWorkersBuilder;
    pub use crate::workers::{Shutdown, WorkersBuilder};
}

/// Types for custom rules: which member gets a message, and how a pool handles a message.
pub mod rules {
    pub use crate::balance::{Choose, Members};
    pub use crate::each::Work;
}

/// The error types of less frequently used methods.
pub mod errors {
    pub use crate::error::{GroupError, UnknownOutcome};
    #[cfg(feature = "fleet")]
    pub use crate::registry::{NameError, RegistryError};
    #[cfg(feature = "fleet")]
    pub use crate::remote::builder::FleetWorkersError;
    pub use crate::state_store::StateStoreError;
}

/// Types for monitoring: the state of workers, groups and names.
pub mod monitoring {
    pub use crate::context::Ended;
    pub use crate::overview::{GroupOverview, LastFailure, Overview, RegistryOverview};
    #[cfg(feature = "fleet")]
    pub use crate::registry::{NameEvent, NameWatch, Registered};
    pub use crate::sizing::Load;
    pub use crate::undelivered::{Undelivered, UndeliveredMessages};
}

/// Stores for worker state that must survive a crash.
pub mod saving {
    pub use crate::state_store::{
        MAX_SAVED_BYTES, MAX_SAVED_KEY_BYTES, MemoryStateStore, Saved, StateStore, StateStoreFuture,
    };
}

/// Limits, and default sizes and timeouts.
pub mod limits {
    pub use crate::config::{
        BLOCKED_GRACE, DEFAULT_BACK_OFF, DEFAULT_GRACE, DEFAULT_INBOX, DEFAULT_TIMEOUT, HANDOFF_TIMEOUT, LOOK_EVERY,
        LOOKS_TO_GROW, LOOKS_TO_SHRINK, MAX_TRIES, MAX_UNDELIVERED, MIN_BACK_OFF, SHUTDOWN_GRACE, START_TIMEOUT,
    };
    #[cfg(feature = "fleet")]
    pub use crate::registry::{MAX_ARGS_BYTES, MAX_NAME_BYTES, NAME_TIMEOUT};
}
