//! Records the types with which the store's data is written, and refuses a program that would misread that data.
//!
//! A program records all its versions when it starts, although it may never write some of them. So after a conflict,
//! the data is scanned, and the conflict counts only if a replica has reached that version. This frees the number of a
//! version that was rolled back, and the name of a group that was deleted.

use std::io;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use versioned_types::{FIRST_VERSION, Record};

use super::{NodeDir, Store};
use crate::error::{StartError, StoreError};
use crate::raft_types::data_of;
use crate::sessions::command_envelope::{Command, Recipient};
use crate::sessions::shared_entry;
use crate::status::ReplicaId;
use crate::storage::snapshot::SnapshotError;
use crate::value::UpgradeError;
use crate::value::described::DescribedTypes;
use crate::value::erased_value::{ValueFactory, discard};
use crate::value::version_parts::VersionParts;

/// The file has a line with a checksum, and then the text of a `Record`.
const FILE: &str = "types";
/// The maximum number of bytes in one read of the log.
const STEP_BYTES: usize = 1 << 20;

/// The name under which types are recorded, the types, and the stored replicas that have them.
type Subject = (String, ValueFactory, Vec<ReplicaId>);

/// A part of a replica's data.
enum Item<'a> {
    Snapshot,
    Result,
    Command { payload: &'a [u8], is_in_snapshot: bool },
}

/// The result of scanning the data of a subject.
#[derive(Default)]
struct Survey {
    newest: Option<u32>,
    refusal: Option<String>,
    /// Whether the data may have other types, although that is not certain enough for a refusal.
    is_doubtful: bool,
}

impl Store {
    /// Compares the types of each subject with those of its data. Records them only if all of them pass.
    ///
    /// A *subject* is the name under which types are recorded, the factory of a value, and the stored replicas that
    /// have such a value. Call this before you start the replicas.
    pub fn check_types(&self, mut subjects: Vec<Subject>) -> BoxFuture<'_, Result<(), StartError>> {
        subjects.retain(|(_, factory, _)| factory.types().is_some());
        async move {
            if subjects.is_empty() {
                return Ok(());
            }
            let mut cached = self.inner.types.lock().await;
            let (store, known) = (self.clone(), cached.clone());
            let check = move || -> Result<(bool, Record), StartError> {
                let before = known
                    .map_or_else(|| read_types(store.inner.files.as_ref()), Ok)
                    .map_err(|error| types_error(&store, error))?;
                let mut record = before.clone();
                for subject in &subjects {
                    let refused = |reason| StartError::Invalid(format!("{}: {reason}", subject.0));
                    check_subject(&store, subject, &mut record).map_err(refused)?;
                }
                Ok((record != before, record))
            };
            let (is_changed, record) = self.threads().run(check).await.map_err(|error| types_error(self, error))??;
            if is_changed && self.has_files() {
                let text = record.text();
                let written = self.replace_file(FILE, format!("{}\n{text}", checksum(&text)).into()).await;
                // Without the record, a later program could misread the data that this one writes.
                written.map_err(|error| types_error(self, io::Error::other(error)))?;
            }
            *cached = Some(record);
            Ok(())
        }
        .boxed()
    }
}

/// Returns the oldest version in a replica's snapshot and log.
pub(crate) async fn oldest_version(store: &Store, replica: ReplicaId, parts: VersionParts) -> io::Result<Option<u32>> {
    let scanned = store.clone();
    let find = move || -> io::Result<Option<u32>> {
        let mut oldest = None::<u32>;
        scan(&scanned, replica, &mut |version, _| {
            oldest = Some(parts.content(version).min(oldest.unwrap_or(u32::MAX)))
        })?;
        Ok(oldest)
    };
    store.threads().run(find).await?
}

fn read_types(files: Option<&NodeDir>) -> io::Result<Record> {
    let Some(files) = files else { return Ok(Record::default()) };
    let file = match files.disk.open_to_read(&files.dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Record::default()),
        file => file?,
    };
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(&mut bytes, 0)?;
    let content = String::from_utf8_lossy(&bytes);
    let Some((_, text)) = content.split_once('\n').filter(|(first, text)| *first == checksum(text)) else {
        return Err(io::Error::other("the file is damaged: delete it, and start the program that wrote the data"));
    };
    Ok(Record::parse(text))
}

fn types_error(store: &Store, error: io::Error) -> StartError {
    StoreError::Io { path: store.dir().join(FILE), error }.into()
}

fn check_subject(store: &Store, (name, factory, replicas): &Subject, record: &mut Record) -> Result<(), String> {
    let Some(types) = factory.types() else { return Ok(()) };
    types.record.check_sizes()?;
    if factory.lacks_older_pieces() {
        return Err(format!(
            "the value has its own `write_pieces`, so `versions!` cannot convert its snapshots. Implement \
             `write_pieces_as` for the versions from {} on with `PieceWriter::write_as`, and use \
             `PieceReader::read_as` in `read_pieces`",
            types.oldest
        ));
    }
    let (name, own) = (name.as_str(), types.stored(name));
    let is_first = !record.iter().any(|(subject, ..)| subject == name);
    let may_have_retired = types.has_parts && types.oldest > FIRST_VERSION;
    if !is_first && !may_have_retired && own.is_in(record) {
        return Ok(());
    }
    let mut survey = Survey::default();
    for replica in replicas {
        add_to_survey(store, *replica, (factory, types), is_first, &mut survey);
    }
    // A query shows the default of a new field even before any data has the field's version.
    let in_use = survey.newest.map(|newest| own.versions_with_other_defaults(record).fold(newest, u32::max));
    record.retain(|subject, version, _| subject != name || Some(version) <= in_use);
    types
        .judge(&own.conflicts_with(record))
        .map_err(|lines| format!("a stored type has changed without a new version. The data is untouched.{lines}"))?;
    if !survey.is_doubtful {
        record.extend(&own);
    }
    survey.refusal.map_or(Ok(()), Err)
}

/// Tries to read the data of retired versions. If nothing is recorded yet (`is_first`), also tries all other data,
/// because wrong types in the record would lock out the right program.
fn add_to_survey(
    store: &Store,
    replica: ReplicaId,
    (factory, types): (&ValueFactory, &DescribedTypes),
    is_first: bool,
    survey: &mut Survey,
) {
    let scanned = scan(store, replica, &mut |schema, item| {
        let (version, oldest) = (factory.version_parts().content(schema), types.oldest);
        survey.newest = survey.newest.max(Some(version));
        let is_retired = types.has_parts && version < oldest;
        let is_unchecked = is_first && (oldest..=types.version).contains(&version);
        if survey.refusal.is_some() || !(is_retired || is_unchecked) {
            return;
        }
        let error = match item {
            Item::Snapshot => snapshot_error(store, replica, factory),
            Item::Result => None,
            Item::Command { is_in_snapshot: true, .. } if !is_retired => None,
            Item::Command { payload, .. } => factory.check(schema, payload).err(),
        };
        let Some(error) = error else { return };
        if is_retired {
            survey.refusal = Some(format!(
                "this node has data of version {version}, which `versions!({oldest}..)` has retired. Put the \
                 attributes back until the stored data is converted on all nodes (`convert_stored_data`)"
            ));
        } else if factory.decides() && matches!(item, Item::Command { .. }) {
            // With a decider, earlier releases have logged duplicates without a check. These never run.
            survey.is_doubtful = true;
        } else {
            survey.refusal = Some(format!(
                "the data of version {version} was written with other types ({error}). The data is untouched. \
                 Start once with the former types; after that, this error names each change and its attribute"
            ));
        }
    });
    // The replica reports the damage when it starts. Until then, it may have any version.
    if scanned.is_err() {
        survey.newest = Some(u32::MAX);
    }
}

fn snapshot_error(store: &Store, replica: ReplicaId, factory: &ValueFactory) -> Option<UpgradeError> {
    // Only a running replica can open its table.
    if factory.has_table() {
        return None;
    }
    match store.snapshots_of(replica).load(factory) {
        Ok(Some((content, _))) => discard(content.value),
        Err(SnapshotError::Unreadable(error)) => return Some(error),
        _ => {}
    }
    None
}

/// Visits the snapshot and all commands, with their versions. This includes the commands before the snapshot,
/// because another member may need them.
fn scan(store: &Store, replica: ReplicaId, visit: &mut dyn FnMut(u32, Item<'_>)) -> io::Result<()> {
    if let Some(version) = store.snapshots_of(replica).stored_version()? {
        visit(version, Item::Snapshot);
    }
    let snapshot = store.wal().state(replica.get()).and_then(|state| state.snapshot?.position);
    let mut next = 0;
    loop {
        let entries = store.wal().read(replica.get(), next..u64::MAX, STEP_BYTES)?;
        let Some(last) = entries.last() else { return Ok(()) };
        next = last.index + 1;
        for entry in &entries {
            let is_in_snapshot = snapshot.is_some_and(|position| entry.index <= position.index);
            let commands = data_of(&entry.payload).into_iter().flat_map(shared_entry::commands);
            for command in commands.flat_map(Command::decode).filter(|command| command.to == Recipient::Value) {
                visit(command.schema, Item::Command { payload: &command.payload, is_in_snapshot });
                command.result.iter().for_each(|result| visit(result.version, Item::Result));
            }
        }
    }
}

fn checksum(text: &str) -> String {
    format!("# crc32c {:08x}", crc32c::crc32c(text.as_bytes()))
}
