//! Type-erased requests that read and write the pages of a backup.

use std::marker::PhantomData;

use futures_util::future::BoxFuture;

use crate::error::KvError;
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::{Dispatcher, Target, unpack};
use crate::routing::request::TimeLimit;
use crate::shard::{
    CheckpointQuery, Import, Imported, SavedPage, Shard, ShardAnswer, ShardCommand, ShardQuery, ShardReply,
    check_saved_types,
};

type Sent<'a, T> = BoxFuture<'a, Result<T, KvError>>;

/// A page, or the reason why it cannot be saved. It is `None` if the shard has lost the checkpoint.
type Found = Option<Result<SavedPage, String>>;

/// The backup operations for one value type.
pub(crate) trait SavedPages: Send + Sync {
    /// Fails if this program would misread a page that has this version and these types.
    fn check(&self, schema: u32, types: &str) -> Result<(), String>;
    fn read<'a>(
        &self,
        via: &'a Dispatcher,
        at: Target<'a>,
        query: CheckpointQuery,
        limit: TimeLimit,
    ) -> Sent<'a, Found>;
    fn write<'a>(&self, via: &'a Dispatcher, at: Target<'a>, page: Import, limit: TimeLimit) -> Sent<'a, Imported>;
}

pub(super) struct PagesOf<K>(pub(super) PhantomData<fn() -> K>);

impl<K: KeyedValue> SavedPages for PagesOf<K> {
    fn check(&self, schema: u32, types: &str) -> Result<(), String> {
        check_saved_types::<K>(schema, types)
    }

    fn read<'a>(
        &self,
        via: &'a Dispatcher,
        at: Target<'a>,
        query: CheckpointQuery,
        limit: TimeLimit,
    ) -> Sent<'a, Found> {
        Box::pin(async move {
            let query = ShardQuery::AtCheckpoint(Box::new(query));
            let read = unpack! {
                ShardAnswer::Saved(page) => Some(Ok(*page)),
                ShardAnswer::Unreadable(reason) => Some(Err(reason)),
                ShardAnswer::NotFound => None,
            };
            via.query::<Shard<K>, _>(at, &query, limit, read).await
        })
    }

    fn write<'a>(&self, via: &'a Dispatcher, at: Target<'a>, page: Import, limit: TimeLimit) -> Sent<'a, Imported> {
        Box::pin(async move {
            let command = ShardCommand::Import(Box::new(page));
            let read = unpack!(ShardReply::Imported(done) => *done);
            via.command::<Shard<K>, _>(at, None, &command, limit, read).await
        })
    }
}
