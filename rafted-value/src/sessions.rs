//! Makes commands run exactly once: a client numbers its commands (`client_session`), and the group remembers which
//! numbers ran (`session_table`).
//!
//! A client's *session* assigns these numbers. The session lives in the memory of one process, so the group can
//! recognize only the retries that this process sends. The session does not help if the process dies and another one
//! sends the request again. For that case, the caller derives the id from a key (`idempotency_key`). `raft-kv`
//! has its own idempotency keys, which last longer and move with their data (`shard/requests/idempotency.rs`). If a
//! command has both a session's number and a key of `raft-kv`, the group checks the number first.
//!
//! This folder also has the encoding of commands (`command_envelope`, `shared_entry`, `encoding`), and the requests
//! that a running command can make to its group (`command_requests`). `client.rs` finds the leader and retries
//! commands.

#[cfg(feature = "quic")]
pub(crate) mod idempotency_key;
pub(crate) mod encoding;
pub(crate) mod command_requests;
pub(crate) mod client_session;
pub(crate) mod session_table;
pub(crate) mod shared_entry;
pub(crate) mod command_envelope;
mod packing;
