//! The roles of HTTP clients.

use std::fmt;

/// The permissions of an HTTP client. `Write` includes the permissions of `Read`, and `Admin` includes those of
/// `Write`. So you can compare roles: `role >= Role::Write`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "json", derive(serde::Deserialize), serde(rename_all = "lowercase"))]
#[non_exhaustive]
pub enum Role {
    /// May read data and the state of the cluster.
    Read,
    /// May also change agents and keys.
    Write,
    /// May also change the cluster and its resource limits.
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        })
    }
}
