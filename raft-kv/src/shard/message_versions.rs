//! Reads and writes the messages of a shard with earlier versions of the user's types (`envelope.rs`).

use std::marker::PhantomData;

use rafted_value::encode_to_vec;
use rafted_value::versioned_types::generated::{Cursor, FieldFormat};
use rafted_value::versioned_types::{ConversionError, Inline, Layout, Part, Reader, Versioned, Writer};

use super::backup_messages::VersionPage;
use super::message::{CheckpointQuery, CheckpointRead, DueKey, PrefixPage, PrefixScan, Run, Scanned};
use super::message::{ShardAnswer, ShardCommand, ShardQuery, ShardReply, VersionedReply};
use super::search_messages::{IndexAnswer, IndexQuery, KeyAnswer};
use crate::envelope::{Usual, envelope};

envelope!(struct Run<C>(key, precondition, once, command));
envelope!(struct DueKey<C>(key, command));
envelope!(struct VersionedReply<R>(reply, version, repeated));
envelope!(struct Scanned<A>(keys, upper, next));

envelope! {
    enum ShardCommand<C> {
        Run(0), Tick(limit), RemovePrefix(prefix, limit), Take(0), Install(0), ForgetClient(key, client, after),
        Timeouts(keys, more), Pause(id), Resume(id, keep_ms), StageRows(0), RestoreRequests(0), KeepHistory(0),
        Import(0), IndexGroup(0), SetTerms(0),
        Hop(0), Settle(0),
    }
}

envelope! {
    enum ShardReply<R> {
        Ran(0), Refused(0), Moved(wait, to), Ticked(0), Removed(0), Taken(0), Forgot(0), Paused(0), Resumed(0),
        Staged(), RestoredRequests(0), KeepsHistory(0), Imported(0), IndexedGroup(0), TermsSet(0), Hopped(0), Settled(0),
    }
}

envelope! {
    enum ShardQuery<Q> {
        Get(key, query), List(prefix, after, limit), Accounts(), Stats(), Export(workflow, round, chunk, from),
        Scan(range, after, limit, query as Encoded<Q>), ScanWithDeadlines(range, after, limit, query as Encoded<Q>),
        Room(key, once), ScanPrefix(0 as Encoded<Q>), AtCheckpoint(0 as Encoded<Q>), ChangesSince(0), Follow(0),
        Versions(0), SavedRequests(0), Weigh(0), History(0), Index(0 as Encoded<Q>), Read(0),
    }
}

envelope! {
    enum ShardAnswer<A> {
        Got(answer, version), NotFound(), Moved(wait, to), Keys(range, keys, more), Accounts(0), Stats(0), Exported(0),
        NotExported(0), Scanned(0), Unreadable(0), ScannedWithDeadlines(0), Room(wait_ms), PrefixPage(0 as Encoded<A>),
        Remembered(0), ChangedCells(0), Unchanged(), Journal(0), Versions(0), SavedRequests(0), Weighed(0), History(0),
        Saved(0), Index(0 as Encoded<A>), VersionPage(0 as Encoded<A>), Locked(0),
    }
}

/// The format of a field that contains encoded values of the type `T`. They have the version of their message.
struct Encoded<T>(PhantomData<T>);

trait HasEncoded: Versioned {
    /// An answer may leave out the fields that its caller does not know.
    const IS_ANSWER: bool = false;

    fn encoded(&mut self) -> Vec<&mut Vec<u8>>;
}

impl<T: Versioned, F: HasEncoded> FieldFormat<F> for Encoded<T> {
    const IS_KNOWN: bool = true;

    fn layout(version: u32) -> Layout {
        <Usual as FieldFormat<F>>::layout(version)
    }

    fn read(reader: &mut Reader<'_>, fields: &mut Cursor) -> Result<F, ConversionError> {
        let mut field = <Usual as FieldFormat<F>>::read(reader, fields)?;
        for bytes in field.encoded() {
            *bytes = encode_to_vec(&Part::<T>::NEW.read(reader.version(), bytes)?)?;
        }
        Ok(field)
    }

    fn write(field: &F, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        let (mut field, part, version) = (field.clone(), Part::<T>::NEW, writer.version());
        for bytes in field.encoded() {
            let value = part.read(T::NUMBER, bytes)?;
            *bytes = if F::IS_ANSWER { part.write_lossy(version, &value)? } else { part.write(version, &value)? };
        }
        writer.plain(field)
    }
}

impl HasEncoded for Option<Vec<u8>> {
    fn encoded(&mut self) -> Vec<&mut Vec<u8>> {
        self.iter_mut().collect()
    }
}

impl HasEncoded for Box<PrefixScan> {
    fn encoded(&mut self) -> Vec<&mut Vec<u8>> {
        vec![&mut self.query]
    }
}

impl HasEncoded for Box<CheckpointQuery> {
    fn encoded(&mut self) -> Vec<&mut Vec<u8>> {
        match &mut self.read {
            CheckpointRead::Scan { query, .. } => query.encoded(),
            CheckpointRead::Get { query, .. } => vec![query],
            CheckpointRead::Versions(parts) => vec![&mut parts.1],
            CheckpointRead::Requests(_) | CheckpointRead::SavedRequests(_) | CheckpointRead::Saved(_) => Vec::new(),
        }
    }
}

impl HasEncoded for Box<PrefixPage> {
    const IS_ANSWER: bool = true;

    fn encoded(&mut self) -> Vec<&mut Vec<u8>> {
        self.keys.iter_mut().filter_map(|(_, answer)| encoded_answer(answer)).collect()
    }
}

impl HasEncoded for Box<VersionPage> {
    const IS_ANSWER: bool = true;

    fn encoded(&mut self) -> Vec<&mut Vec<u8>> {
        self.keys.iter_mut().filter_map(|key| key.answer.as_mut()).collect()
    }
}

impl HasEncoded for Box<IndexQuery> {
    fn encoded(&mut self) -> Vec<&mut Vec<u8>> {
        match &mut **self {
            IndexQuery::Hits { query, .. } => query.encoded(),
            IndexQuery::Keys { query, .. } => vec![query],
            IndexQuery::Count(_) | IndexQuery::Progress { .. } => Vec::new(),
        }
    }
}

impl HasEncoded for Box<IndexAnswer> {
    const IS_ANSWER: bool = true;

    fn encoded(&mut self) -> Vec<&mut Vec<u8>> {
        match &mut **self {
            IndexAnswer::Entries { page: Some(page), .. } => {
                page.hits.iter_mut().filter_map(|hit| encoded_answer(hit.answer.as_mut()?)).collect()
            }
            IndexAnswer::Keys { page, .. } => {
                page.keys.iter_mut().filter_map(|key| encoded_answer(&mut key.answer)).collect()
            }
            IndexAnswer::Entries { page: None, .. } | IndexAnswer::Progress { .. } => Vec::new(),
        }
    }
}

fn encoded_answer(answer: &mut KeyAnswer) -> Option<&mut Vec<u8>> {
    if let KeyAnswer::Encoded(bytes) = answer { Some(bytes) } else { None }
}

#[cfg(test)]
mod tests;
