//! Builds the conversions for `versions!`. Only this file knows that the user's types are `Versioned`.

use std::any::Any;

use rafted_value::versioned_types::{FIRST_VERSION, Part, Versioned};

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
    const PARTS: &'static [&'static dyn Any] = &[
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

    /// Returns `KeyedValue::VERSION` for `versions!`.
    pub const fn declared_version(oldest: u32) -> u32 {
        assert!(
            !K::FACTS.keeps_removed_variant,
            "a stored value may still have the removed variant: write `#[removed(N, becomes = VALUE)]`"
        );
        let number = <(K, K::Command, K::Reply, K::Query, K::Answer) as Versioned>::NUMBER;
        let version = if number > oldest { number } else { oldest };
        assert!(oldest >= FIRST_VERSION && version <= SCHEMA_MASK, "a keyed value needs versions from 1 to 65,535");
        version
    }

    /// Returns `KeyedValue::VERSIONS` for `versions!`.
    pub const fn declared_versions(oldest: u32) -> KeyedVersions {
        KeyedVersions { oldest, parts: Self::PARTS }
    }
}
