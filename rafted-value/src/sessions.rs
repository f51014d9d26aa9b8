//! Makes commands run exactly once: a client numbers its commands (`client_session`), and the group remembers which
//! numbers ran (`session_table`).
//!
//! A client's *session* assigns these numbers. The session lives in the memory of one process, so the group can
//! recognize only the retries that this process sends. The session does not help if the process dies and another one
//! sends the request again. For that case, `raft-kv` lets the caller attach an idempotency key to a request
//! (`shard/requests/idempotency.rs`). If a command has both a session's number and an idempotency key, the group checks
//! the number first.
//!
//! This folder also has the encoding of commands (`command_envelope`, `shared_entry`, `encoding`), and the requests
//! that a running command can make to its group (`command_requests`). `client.rs` finds the leader and retries
//! commands.

pub(crate) mod encoding;
pub(crate) mod command_requests;
pub(crate) mod client_session;
pub(crate) mod session_table;
pub(crate) mod shared_entry;
pub(crate) mod command_envelope;
mod packing;
