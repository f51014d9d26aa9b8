//! The requests that concern many groups of one node. The group in their envelope is empty.

use std::time::Duration;

use bytes::Bytes;

use crate::codec::{Coded, Malformed, Reader, Writer, coded};

/// Linearizable queries for groups that the receiver is believed to lead.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ManyQueries {
    /// The fingerprint of the sender's types.
    pub(crate) types: Option<u64>,
    /// After this time, the receiver returns the answers that it has.
    pub(crate) within: Duration,
    pub(crate) queries: Vec<GroupQuery>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct GroupQuery {
    pub(crate) group: String,
    pub(crate) incarnation: u64,
    pub(crate) query: Prefixed,
}

/// A leader's claim that one of the receiver's replicas has seen no term above `term`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Claim {
    pub(crate) replica: u64,
    pub(crate) incarnation: u64,
    pub(crate) term: u64,
}

/// Bytes that are written with their length, so that more can follow.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Prefixed(pub(crate) Bytes);

impl Coded for Prefixed {
    fn write(&self, writer: &mut Writer) {
        writer.slice(&self.0);
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        reader.slice().map(Self)
    }
}

coded!(struct ManyQueries { types, within, queries });
coded!(struct GroupQuery { group, incarnation, query });
coded!(struct Claim { replica, incarnation, term });
