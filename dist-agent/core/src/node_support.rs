//! The code that the node shares with `ctl`, and axum's traits for this crate's types, which no other crate may
//! implement.
#![allow(missing_docs, reason = "public only for the node")]

pub mod quota_limits;
pub mod http_caller;
pub mod http_error;
pub mod text_file;
pub mod stored_reply;
pub mod rate;
