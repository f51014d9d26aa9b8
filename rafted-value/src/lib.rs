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
#[cfg_attr(test, path = "../../batched-comm/tests/threads/mod.rs")]
mod sync;
mod formats;
#[cfg(any(test, all(fuzzing, feature = "test-store")))]
mod damage;

pub use crate::config::{GroupConfig, GroupConfigBuilder};
#[doc(no_inline)]
pub use crate::error::{CommandError, PieceError, UpgradeError};
pub use crate::health::{Health, Problem};
#[cfg(feature = "quic")]
pub use crate::standalone::{Replica, ReplicaBuilder, value_client::ValueClient};
pub use crate::status::{LogPosition, Member, Members, ReplicaId, Role, Status};
pub use crate::storage::snapshot::SnapshotLimits;
pub use crate::storage::store::{Store, StoreConfig, StoreConfigBuilder};
pub use crate::testing::determinism::assert_deterministic;
pub use crate::testing::replays::assert_replays;
pub use crate::value::decider::{Candidate, Decider, Decision, Late, MAX_DECIDED_BYTES, Round};
pub use crate::value::hook::{AppliedCommand, LeaderHook, Leading};
pub use crate::value::snapshot_pieces::{PieceReader, PieceWriter};
pub use crate::value::wire::Wire;
#[doc(inline)]
pub use crate::value::wire::{decode, encode_to_vec};
pub use crate::value::{Context, LogTime, LongQuery, Value};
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
        PlanError, RecoveryPlan, RecoveryReport, SurvivorState, plan as plan_recovery,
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

// Used by `raft-fleet`, which runs many groups in one process, and by the crates above it.
#[doc(hidden)]
#[cfg(feature = "quic")]
pub use crate::quic::{QuicTransport, serve};
#[doc(hidden)]
pub use crate::{
    backoff::Backoff,
    client::{GroupClient, Route, command_transfer_time, deadline_after, deadline_in},
    clock::{Clock, SystemClock},
    codec::Malformed,
    exported::ExportedValue,
    forms::{Forms, Gate},
    membership::boot_history::{Start as DirectoryStart, Starts as DirectoryStarts},
    membership::plan::is_close,
    membership::unsafe_recovery::RECOVERY_TERM_STEP,
    raft::state_machine::{add_processor_time, count_elapsed_time},
    replica::proposal::ProposeError,
    replica::read_index::ReadError,
    replica::scrub::{ScrubDelay, Scrubber},
    replica::{IdleState, ReplicaSpec, StatusChanges, UntypedReplica, answer_fingerprint, wrong_replica},
    rpc::{ClusterTag, Envelope, peek},
    runtime::threads::spawn_blocking,
    sessions::client_session::ClientSession,
    sessions::command_envelope::{CommandId, SessionId},
    sessions::encoding::{
        decode_answer, decode_reply, encode_command, encode_command_as, encode_config_change, encode_query, reply_of,
        send_in_forms, send_query, send_readable,
    },
    storage::store::{NodeIdentity, StoredReplica},
    storage::tables::TableStats,
    storage::wal::WalStats,
    transport::{Body, BoxFuture, Handler, Transport, TransportError},
    value::conversions::{CallerParts, PartsOf, mark_reply, unmark_reply},
    value::decider::LeaderResult,
    value::described::DescribedTypes,
    value::digest::{Digester, NotCompared},
    value::encoded_value::EncodedValue,
    value::erased_value::ValueFactory,
    value::parts::Parts,
    value::table::{Table, Tidied},
    value::wire::{WireError, encode, encoded_size},
    value::{MalformedRecords, PendingPermit, SessionRecords},
};
#[doc(hidden)]
#[cfg(any(test, feature = "test-store"))]
pub use crate::{
    clock::TokioClock, disk::faulty::FaultyDisk, replica::claims::plant_stale_terms,
    storage::snapshot::early_flush::plant_early_flush, value::recording::record_commands,
};

// Test harnesses for other crates, such as `raft-kv`. They are used to test implementations of `Decider`, and to test
// `Value` types whose keys can move from one group to another.
#[doc(hidden)]
pub use crate::testing::decider_harness::{DeciderHarness, HarnessCommand, HarnessRound, SlowCode};
#[doc(hidden)]
pub use crate::testing::replays::{assert_unchanged, recordings, replay_contexts};
#[doc(hidden)]
pub use crate::testing::value_harness::{HarnessOutcome, ValueHarness};

// Used by the code that the macro `messages!` generates.
#[doc(hidden)]
pub use crate::forms::VersionByForms;
#[doc(hidden)]
pub use crate::value::size::LARGE_VALUE_ADVICE;
#[doc(hidden)]
pub use rkyv;
