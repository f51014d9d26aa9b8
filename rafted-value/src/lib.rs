//! [Metrics]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/metrics.md#groups-and-the-log
//! [Performance]: https://github.com/dist-agent/dist-agent/blob/main/docs/performance.md
//! [Stored data]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/formats.md
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(
    not(feature = "quic"),
    allow(dead_code, reason = "code for standalone groups is unused without their transport")
)]

#[cfg(any(test, all(fuzzing, feature = "test-store")))]
pub mod fuzzing;
mod released;
mod testing;
#[cfg(feature = "quic")]
mod standalone;
#[cfg(feature = "quic")]
mod quic;
#[doc(hidden)]
pub mod salvage;
mod client;
mod request;
mod replica;
mod raft;
mod storage;
mod sessions;
mod rpc;
mod membership;
mod raft_types;
mod clock;
mod exported;
mod health;
pub mod error;
#[doc(hidden)]
pub mod blocks;
mod disk;
mod value;
mod status;
mod config;
mod codec;
mod transport;
mod forms;
mod runtime;
mod backoff;
pub mod stats;
mod formats;
#[cfg(any(test, all(fuzzing, feature = "test-store")))]
mod damage;

pub use crate::backoff::Backoff;
pub use crate::client::{deadline_after, deadline_in};
pub use crate::clock::{Clock, SystemClock};
pub use crate::config::{GroupConfig, GroupConfigBuilder};
#[doc(no_inline)]
pub use crate::error::{CommandError, PieceError, UpgradeError};
pub use crate::health::{Health, Problem};
#[cfg(feature = "quic")]
pub use crate::standalone::{Replica, ReplicaBuilder, value_client::ValueClient};
pub use crate::status::{LogPosition, Member, Members, ReplicaId, Role, Status};
pub use crate::storage::snapshot::SnapshotLimits;
pub use crate::storage::store::{Store, StoreConfig, StoreConfigBuilder};
pub use crate::storage::tables::TableStats;
pub use crate::testing::determinism::assert_deterministic;
pub use crate::testing::replays::assert_replays;
pub use crate::value::decider::{Candidate, Decider, Decision, Late, MAX_DECIDED_BYTES, Round};
pub use crate::value::hook::{AppliedCommand, LeaderHook, Leading};
pub use crate::value::snapshot_pieces::{PieceReader, PieceWriter};
pub use crate::value::table::{Table, Tidied};
pub use crate::value::wire::Wire;
#[doc(inline)]
pub use crate::value::wire::{WireError, decode, encode, encode_to_vec, encoded_size};
pub use crate::value::{Context, LogTime, LongQuery, MalformedRecords, PendingPermit, SessionRecords, Value};
#[cfg(any(test, feature = "test-store"))]
pub use crate::{clock::TokioClock, disk::faulty::FaultyDisk};
#[doc(inline)]
pub use versioned_types::messages;
#[doc(hidden)]
pub use versioned_types::{self, hash::stable_hash};

/// Requests to a group. A request is sent when you await it.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn example(count: rafted_value::Replica<Count>) -> Result<(), Box<dyn std::error::Error>> {
/// count.command(1).await?;                                        // within 5 s
/// count.command(1).timeout(Duration::from_secs(30)).await?;
/// # Ok(())
/// # }
/// # rafted_value::messages! { #[derive(Default)] pub struct Count { n: u64 } }
/// # impl rafted_value::Value for Count {
/// #     type Command = u64; type Reply = u64; type Query = (); type Answer = u64;
/// #     fn command(&mut self, add: u64) -> u64 { self.n += add; self.n }
/// #     fn query(&self, (): ()) -> u64 { self.n }
/// # }
/// ```
pub mod requests {
    pub use crate::sessions::client_session::{ClientSession, RequestId};
    #[cfg(feature = "quic")]
    pub use crate::sessions::idempotency_key::IdempotencyKey;
    #[cfg(feature = "quic")]
    pub use crate::standalone::{CommandRequest, ConfigRequest, MembershipRequest, QueryRequest, watch::Watch};
}

/// Recovery of a group that has permanently lost its majority.
///
/// 1. Stop the surviving nodes, and collect [`Store::recovery_reports`] from all of them.
/// 2. Pass the reports of one group to [`plan_recovery`](recovery::plan_recovery). Print the plan to see
///    what may be lost.
/// 3. Pass the same plan to [`Store::recover`] on every surviving node, and start the nodes.
pub mod recovery {
    pub use crate::membership::unsafe_recovery::{
        PlanError, RECOVERY_TERM_STEP, RecoveryPlan, RecoveryReport, SurvivorState, plan as plan_recovery,
    };
    pub use crate::storage::store::{Recovered, RecoveryError};
}

/// Inspects the data directory of a stopped node: lists its log and its replicas, and finds damaged data.
///
/// Nothing in the directory is changed. The command `dist-agent wal` prints the results.
pub mod inspection {
    pub use crate::storage::inspection::{
        Finding, InspectedRecord, InspectedReplica, InspectedVote, Inspection, RecordContent, Verification,
    };
    pub use crate::storage::wal::{InspectedSegment, LogEnd, SegmentState, WalError};
}

/// The limits of requests, and their default timeouts.
pub mod limits {
    pub use crate::config::{MAX_ANSWER_BYTES, MAX_QUERY_BYTES};
    pub use crate::membership::plan::MAX_CATCH_UP_LAG;
    pub use crate::replica::queries::MAX_LONG_QUERIES;
    pub use crate::sessions::client_session::{MAX_OPEN_SERIALS, MAX_REPEATABLE, MAX_SERIAL_WINDOW, RECORD_MARGIN};
    #[cfg(feature = "quic")]
    pub use crate::standalone::{DEFAULT_MEMBERSHIP_TIMEOUT, DEFAULT_TIMEOUT};
}

/// Runs the replicas of many groups in one process, as `raft-fleet` does. They share one [`Store`].
///
/// 1. Reserve an id with [`Store::create_replica`], or find it in [`Store::replicas`] after a restart.
/// 2. Call [`UntypedReplica::start`](hosting::UntypedReplica::start) with the id, the type of the value, and a
///    [`Transport`](routing::Transport).
/// 3. For a new group, call [`initialize`](hosting::UntypedReplica::initialize) on one of its replicas.
/// 4. Pass each request from another node to its replica: see [`routing`].
///
/// You decide where replicas run, when members change, and when an idle group hibernates.
pub mod hosting {
    pub use crate::membership::boot_history::{Start as DirectoryStart, Starts as DirectoryStarts};
    pub use crate::replica::hibernation::Sleeper;
    pub use crate::replica::proposal::ProposeError;
    pub use crate::replica::read_index::ReadError;
    pub use crate::replica::scrub::{ScrubDelay, Scrubber};
    pub use crate::replica::{IdleState, ReplicaSpec, StatusChanges, UntypedReplica};
    pub use crate::runtime::threads::spawn_blocking;
    pub use crate::storage::store::{NodeIdentity, Space, StoredReplica, Verifier};
    pub use crate::storage::wal::WalStats;
    pub use crate::value::erased_value::ValueFactory;
}

/// Carries requests between the nodes that [host](hosting) groups.
///
/// A [`GroupClient`](routing::GroupClient) finds a group's leader with your [`Route`](routing::Route), and sends
/// [encoded] requests over a [`Transport`](routing::Transport). On the receiving node, your
/// [`Handler`](routing::Handler) reads the group's name with [`peek`](routing::peek). It passes the request to that
/// group's replica, or answers with [`wrong_replica`](routing::wrong_replica).
pub mod routing {
    pub use crate::client::{GroupClient, Route};
    #[cfg(feature = "quic")]
    pub use crate::quic::{QuicTransport, serve};
    pub use crate::replica::wrong_replica;
    pub use crate::rpc::{ClusterTag, Envelope, peek};
    pub use crate::transport::{Body, BoxFuture, Handler, Transport, TransportError};
}

/// Commands, queries and values as bytes, for the types in [`hosting`] and [`routing`], which serve values of any type.
///
/// [`send_readable`](encoded::send_readable) and [`send_query`](encoded::send_query) encode a request, and pass it to
/// your function that sends it. A command runs only once if it has an id from a
/// [`ClientSession`](requests::ClientSession).
pub mod encoded {
    pub use crate::codec::Malformed;
    pub use crate::exported::ExportedValue;
    pub use crate::replica::answer_fingerprint;
    pub use crate::sessions::command_envelope::{CommandId, SessionId};
    pub use crate::sessions::encoding::{
        decode_answer, decode_reply, encode_command, encode_command_as, encode_config_change, encode_query, reply_of,
        send_in_forms, send_query, send_readable,
    };
    pub use crate::value::encoded_value::EncodedValue;
}

/// Tests a value without a group.
///
/// [`DeciderHarness`](harness::DeciderHarness) runs a [`Decider`] as a leader would.
/// [`ValueHarness`](harness::ValueHarness) runs commands with their session records, for values whose keys move
/// between groups.
pub mod harness {
    pub use crate::testing::decider_harness::{DeciderHarness, HarnessCommand, HarnessRound, SlowCode};
    pub use crate::testing::value_harness::{HarnessOutcome, ValueHarness};
}

// The built-in values of the crates above use these for their release gates, and for the types that they contain.
#[doc(hidden)]
pub use crate::{
    forms::{Forms, Gate},
    raft::state_machine::{add_processor_time, count_elapsed_time},
    testing::replays::{assert_unchanged, recordings, replay_contexts},
    value::conversions::{CallerParts, PartsOf, mark_reply, unmark_reply},
    value::decider::LeaderResult,
    value::described::DescribedTypes,
    value::digest::{Digester, NotCompared},
    value::parts::Parts,
    value::size::LARGE_VALUE_ADVICE,
};
// The simulation of all layers plants bugs with these, and records commands.
#[doc(hidden)]
#[cfg(any(test, feature = "test-store"))]
pub use crate::{
    replica::claims::plant_stale_terms, storage::snapshot::early_flush::plant_early_flush,
    value::decider::progress::seem_slow, value::recording::record_commands,
};

// Used by the code that the macro `messages!` generates.
#[doc(hidden)]
pub use crate::forms::VersionByForms;
#[doc(hidden)]
pub use rkyv;
