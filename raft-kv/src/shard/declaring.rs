//! Builds the conversions for `versions!`. Only this file knows that the user's types are `Versioned`.

use std::any::Any;

use rafted_value::Parts;
use rafted_value::versioned_types::{Part, Versioned};

use super::Shard;
use super::copying::Batch;
use super::keys::Record;
use super::message::{ShardAnswer, ShardCommand, ShardQuery, ShardReply};
use super::pieces::Piece;
use super::version::SCHEMA_MASK;
use crate::keyed_value::{KeyedValue, KeyedVersions};

impl<K> Shard<K>
where
    K: KeyedValue<Command: Versioned, Reply: Versioned, Query: Versioned, Answer: Versioned> + Versioned,
{
    const ENCODED: &'static [&'static dyn Any] = &[
        &Part::<ShardCommand<K::Command>>::NEW,
        &Part::<ShardReply<K::Reply>>::NEW,
        &Part::<ShardQuery<K::Query>>::NEW,
        &Part::<ShardAnswer<K::Answer>>::NEW,
        &Part::<Record<K>>::NEW,
        &Part::<Batch<K>>::NEW,
        &Part::<Piece<K>>::NEW,
        &Part::<K>::NEW,
        &Part::<K::Reply>::NEW,
    ];

    /// Implements `versions!`. Call this in a constant, so that a mistake is a compiler error.
    pub const fn versions(oldest: u32, newest: u32) -> KeyedVersions<K> {
        let parts = Parts::<K, K::Command, K::Reply, K::Query, K::Answer>::new(oldest).at_least(newest);
        assert!(parts.version() <= SCHEMA_MASK, "the version of a keyed value exceeds 65,535: use smaller numbers");
        KeyedVersions { parts, encoded: Self::ENCODED }
    }
}
