#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(any(doc, doctest)), doc = "See README.md.")]

#[cfg(all(test, feature = "json"))]
mod route_tables;
#[cfg(feature = "json")]
mod openapi;
#[cfg(feature = "json")]
pub mod routes;
#[cfg(feature = "json")]
mod route;
#[cfg(feature = "json")]
pub mod bodies;
#[cfg(feature = "json")]
mod command_name;
pub mod headers;
#[cfg(feature = "time")]
pub mod duration;
#[cfg(feature = "time")]
pub mod time;
mod hex;
mod size;
mod own_name;
mod paths;
mod location;
pub mod conversion;
mod refusal;
mod code;
mod role;
mod uptime;

pub use crate::hex::{from_hex, to_hex};
pub use crate::location::{Location, without_secrets};
pub use crate::paths::{has_credentials, slip};
pub use crate::{code::Code, refusal::RefusalReason, role::Role, uptime::uptime};
#[cfg(feature = "json")]
pub use crate::{
    command_name::name_in,
    openapi::{definition_name, openapi, portable_schema},
    route::{Call, Endpoint, Route, escaped},
};
pub use crate::{own_name::own_name, size::size};

/// The minimum length of a client's token. A shorter token could be guessed.
pub const MIN_TOKEN_BYTES: usize = 16;
