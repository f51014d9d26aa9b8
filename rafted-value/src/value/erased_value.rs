//! A type-erased [`Value`]. Replicas run the value's commands, queries and snapshot code through this module, under
//! `catch_unwind`.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;

use crate::forms::Forms;
use crate::value::conversions::{self, catch_panic, write_snapshot};
use crate::value::decider::{AnyDecider, LeaderResult, TypedDecider};
use crate::value::described::{DescribedTypes, Verdicts};
use crate::value::digest::NotCompared;
use crate::value::hook::{self, AnyHook, LeaderHook};
use crate::value::snapshot_pieces::{PieceError, PieceReader, PieceSink, PieceSource, PieceWriter};
use crate::value::table::{Table, Tidied};
use crate::value::version_parts::VersionParts;
use crate::value::whole_value_decider::{self, WholeValueDecider};
use crate::value::wire::{Wire, check, decode, encode_to_vec};
use crate::value::{Context, LongQuery, UpgradeError, Value, read_command};

/// Why a command has no reply.
#[derive(Debug)]
pub(crate) enum CommandFault {
    /// The command failed in the same way on every replica: the user's code panicked, or returned an error.
    Failed(String),
    /// This program cannot read the command, but another program may. If this replica continued, its value would
    /// diverge from the other replicas.
    Unreadable(UpgradeError),
}

/// The result of starting a query.
pub(crate) enum Started {
    Answered(Bytes),
    /// The query has copied its data, and can finish without the value ([`Value::long_query`]).
    Long(RestOfQuery),
    /// Like `Long`, but the rest is often quick ([`Value::table_query`]).
    OnTable(RestOfQuery),
}

/// The part of a long query that runs after the value is unlocked. It owns a copy of the user's data.
pub(crate) struct RestOfQuery(Option<LongQuery<Result<Bytes, String>>>);

impl RestOfQuery {
    pub(crate) fn run(mut self, context: &Context<'_>) -> Result<Bytes, String> {
        // The option is still `Some`, because only this method and `drop` take it.
        catch_panic(|| self.0.take().map_or_else(|| Ok(Bytes::new()), |rest| rest(context)))?
    }
}

impl Drop for RestOfQuery {
    /// Drops the copy if the caller has cancelled the query. The user's destructors may panic.
    fn drop(&mut self) {
        if let Err(message) = catch_panic(|| drop(self.0.take())) {
            tracing::error!(message, "destructor of a query's data panicked; its resources may have leaked");
        }
    }
}

/// A read that fills the caches ([`Value::prefetch`]).
pub(crate) type Fetch = Box<dyn FnOnce() + Send>;

/// A type-erased value.
pub(crate) trait AnyValue: Send + Sync {
    /// Runs an encoded command. Returns the reply in the form of `kept_outcome.rs`, and whether the command ran
    /// according to `Value::ran`.
    fn command(&mut self, context: &Context<'_>, schema: u32, payload: &[u8]) -> Result<(Bytes, bool), CommandFault>;
    /// Replaces the value with that of a result. Returns the same as [`AnyValue::command`].
    fn apply_result(&mut self, result: &LeaderResult) -> Result<(Bytes, bool), CommandFault>;
    /// Returns the digest of a [frozen](AnyValue::freeze) value.
    fn digest(&self) -> Result<u64, NotCompared>;
    /// See [`Value::largest_content`].
    fn largest_content(&self) -> (usize, String);
    /// See [`conversions::settle`].
    fn settle(&mut self, version: u32) -> Result<Option<&'static str>, UpgradeError>;
    fn start_query(&self, context: &Context<'_>, query: &[u8]) -> Result<Started, String>;
    /// Returns nothing for an unreadable command. The error is reported when the command runs.
    fn prefetch(&self, context: &Context<'_>, schema: u32, payload: &[u8]) -> Vec<Fetch>;
    /// Returns a copy of the value for a snapshot. Later commands do not change the copy. The snapshot will use the
    /// format of `version`.
    fn freeze(&self, version: u32) -> Box<dyn AnyValue>;
    /// Writes the value into a snapshot.
    fn write_pieces(&self, sink: &mut dyn PieceSink) -> Result<(), PieceError>;
    /// The version in which the value is written.
    fn version(&self) -> u32;
    fn as_any(&self) -> &dyn Any;
    fn table(&mut self) -> Option<&mut Table>;
    fn tidy(&mut self, context: &Context<'_>, bytes: u64) -> Result<Tidied, String>;
}

type Restore = fn(u32, &mut dyn PieceSource) -> Result<Box<dyn AnyValue>, UpgradeError>;

/// Makes values of one type, empty or from a snapshot.
#[derive(Clone)]
pub struct ValueFactory {
    type_name: Arc<str>,
    create: fn() -> Box<dyn AnyValue>,
    restore: Restore,
    version: u32,
    version_parts: VersionParts,
    version_in: fn(u32) -> u32,
    floor: u32,
    can_write: fn(u32) -> bool,
    forms: Forms,
    can_read: fn(u32, &[u8]) -> Result<(), UpgradeError>,
    check: fn(&[u8]) -> Result<(), UpgradeError>,
    environment: Option<Arc<dyn Any + Send + Sync>>,
    hook: Option<Arc<dyn AnyHook>>,
    decider: fn() -> Option<Box<dyn AnyDecider>>,
    decides: bool,
    runs_on_leader: bool,
    has_table: bool,
    may_be_large: fn(u32, &[u8]) -> bool,
    shares_entries: fn(u32) -> bool,
    types: Option<&'static DescribedTypes>,
    verdicts: Arc<Verdicts>,
    lacks_older_pieces: fn() -> bool,
    admit: fn(&[u8]) -> Result<(), UpgradeError>,
}

impl ValueFactory {
    /// Makes a factory for values of type `V`. The values can access `environment` through [`Context::environment`].
    pub fn of<V: Value>(environment: Option<Arc<dyn Any + Send + Sync>>) -> Self {
        let types = DescribedTypes::of_value::<V>();
        let may_reject = types.is_some_and(|types| types.needs_decoding || types.has_opaque_command());
        // A container computes its results in its own decider.
        let runs_on_leader = V::RUNS_ON_LEADER && (V::HAS_TABLE || V::decider().is_none());
        let version_parts = VersionParts { inner_bits: V::INNER_VERSION_BITS };
        Self {
            types,
            admit: if may_reject { check_by_decoding::<V> } else { validate::<V> },
            verdicts: Arc::default(),
            lacks_older_pieces: conversions::lacks_older_pieces::<V>,
            type_name: std::any::type_name::<V>().into(),
            create: || Box::new(TypedValue { value: V::default(), version: V::VERSION }),
            restore: |version, source| {
                let read = catch_panic(|| V::read_pieces(version, &mut PieceReader::new(source)));
                Ok(Box::new(TypedValue { value: read.map_err(PieceError::Failed)??, version: V::VERSION }))
            },
            version: V::VERSION,
            version_parts,
            version_in: V::version_in,
            floor: version_parts.changed(V::version_in(Forms::FIRST), V::version_in(Forms::OLDEST)),
            // Try to write an empty value. Whether the type supports `version` does not depend on the content.
            can_write: |version| {
                let write = || write_snapshot(&V::default(), version, &mut PieceWriter::to_list(&mut Vec::new()));
                matches!(catch_panic(write), Ok(Ok(true)))
            },
            forms: Forms::default(),
            // Skip the check for a command of the current version. It is decoded later, when it is applied.
            can_read: |version, bytes| {
                if version == V::VERSION { Ok(()) } else { decode_command::<V>(version, bytes).map(drop) }
            },
            check: if needs_decoding::<V>() { check_by_decoding::<V> } else { validate::<V> },
            environment,
            hook: None,
            has_table: V::HAS_TABLE,
            decides: !runs_on_leader && V::decider().is_some(),
            runs_on_leader,
            may_be_large: |version, bytes| {
                catch_panic(|| read_command::<V>(version, bytes).is_ok_and(|command| V::may_be_large(&command)))
                    .unwrap_or(false)
            },
            shares_entries: V::shares_entries,
            decider: || match V::decider() {
                Some(decider) => Some(Box::new(TypedDecider(decider))),
                None if V::RUNS_ON_LEADER => Some(Box::new(WholeValueDecider::<V>::default())),
                None => None,
            },
        }
    }

    /// Makes a factory with a hook that runs on the leader.
    pub fn with_hook<V: Value>(environment: Option<Arc<dyn Any + Send + Sync>>, hook: impl LeaderHook<V>) -> Self {
        Self { hook: Some(hook::erased(hook)), ..Self::of::<V>(environment) }
    }

    /// Sets the `Forms`, which determine the data formats that the node may write during an upgrade.
    pub fn with_forms(self, forms: Forms) -> Self {
        Self { forms, ..self }
    }

    pub(crate) fn forms(&self) -> &Forms {
        &self.forms
    }

    /// The oldest version that this program writes, and that every member reads. It covers only the parts that follow
    /// the forms, so it is 0 for a user's type.
    pub(crate) fn floor(&self) -> u32 {
        if self.forms.is_unsettled() { 0 } else { self.floor }
    }

    /// Raises the newest version among the applied commands to the floor. Applying a command never depends on the
    /// result, because old entries must replay as they first ran.
    pub(crate) fn floored(&self, in_use: Option<u32>) -> Option<u32> {
        in_use.map(|in_use| self.version_parts.newer(in_use, self.floor()))
    }

    /// The newest version of the value that new commands may use, as far as this node knows. `in_use` is the newest
    /// version among the commands that the group has applied.
    pub(crate) fn writable(&self, in_use: Option<u32>) -> u32 {
        let allowed = (self.version_in)(self.forms.number());
        match self.floored(in_use) {
            Some(in_use) if self.forms.is_held() => in_use,
            in_use => in_use.map_or(allowed, |in_use| self.version_parts.newer(in_use, allowed)),
        }
    }

    /// The version in which snapshots should be written. `in_use` is the newest version among the applied commands. The
    /// result is never newer than `in_use` and the floor, so the previous program can also read the snapshots.
    pub(crate) fn snapshot_version(&self, in_use: Option<u32>) -> u32 {
        self.version_parts.older(self.floored(in_use).unwrap_or_else(|| self.writable(None)), self.version)
    }

    /// Like `snapshot_version`, but returns `None` if this program cannot write that version.
    pub(crate) fn written(&self, in_use: Option<u32>) -> Option<u32> {
        let version = self.snapshot_version(in_use);
        (version == self.version || (self.can_write)(version)).then_some(version)
    }

    /// Sets the name of the type in metrics. By default, it is the type's name in Rust.
    pub fn called(self, type_name: &str) -> Self {
        Self { type_name: type_name.into(), ..self }
    }

    pub(crate) fn type_name(&self) -> &Arc<str> {
        &self.type_name
    }

    /// Whether the type is released together with this crate.
    pub fn is_built_in(&self) -> bool {
        self.types.is_none()
    }

    /// Returns `None` for a value whose types are not checked.
    pub(crate) fn types(&self) -> Option<&'static DescribedTypes> {
        self.types
    }

    pub(crate) fn verdicts(&self) -> &Verdicts {
        &self.verdicts
    }

    /// See [`conversions::lacks_older_pieces`].
    pub(crate) fn lacks_older_pieces(&self) -> bool {
        (self.lacks_older_pieces)()
    }

    /// The program's version of the value; `None` for a container, whose content has its own versions.
    pub fn plain_version(&self) -> Option<u32> {
        (self.version_parts.inner_bits == 0).then_some(self.version)
    }

    pub(crate) fn hooked(self, hook: Option<Arc<dyn AnyHook>>) -> Self {
        Self { hook, ..self }
    }

    pub(crate) fn hook(&self) -> Option<&Arc<dyn AnyHook>> {
        self.hook.as_ref()
    }

    /// Whether the type has a decider, which computes a command's result on the leader before the command is logged.
    pub(crate) fn decides(&self) -> bool {
        self.decides
    }

    /// Whether the type's decider logs results ([`Value::RUNS_ON_LEADER`]).
    pub(crate) fn runs_on_leader(&self) -> bool {
        self.runs_on_leader
    }

    pub(crate) fn has_table(&self) -> bool {
        self.has_table
    }

    /// Whether an encoded command may exceed the group's size limit; see [`Value::may_be_large`].
    pub(crate) fn may_be_large(&self, version: u32, bytes: &[u8]) -> bool {
        // An older program that has decided commands also accepts large log entries.
        let has_decided = || self.decides && self.decider().is_some_and(|decider| decider.decides_in(version));
        let is_accepted = version == self.version || has_decided();
        is_accepted && (self.may_be_large)(version, bytes)
    }

    /// See [`Value::shares_entries`].
    pub(crate) fn shares_entries(&self, version: u32) -> bool {
        (self.shares_entries)(version)
    }

    /// Makes the decider of a replica, if the type has one.
    pub(crate) fn decider(&self) -> Option<Box<dyn AnyDecider>> {
        (self.decider)()
    }

    pub(crate) fn create(&self) -> Box<dyn AnyValue> {
        (self.create)()
    }

    /// Reads a value of any version from a snapshot.
    pub(crate) fn restore(
        &self,
        version: u32,
        source: &mut dyn PieceSource,
    ) -> Result<Box<dyn AnyValue>, UpgradeError> {
        (self.restore)(version, source)
    }

    /// Checks a new command before it is logged. This program must be able to decode `payload` as a command of
    /// `version`, which may differ from the program's own version.
    ///
    /// The check keeps invalid bytes out of the log, where they would stop every replica. A replica cannot tell
    /// whether such bytes are invalid, or were written with other types.
    pub(crate) fn check(&self, version: u32, payload: &[u8]) -> Result<(), UpgradeError> {
        if version == self.version { (self.check)(payload) } else { self.can_read(version, payload) }
    }

    /// Like [`Self::check`] for this program's version, but also runs a hand-written `Deserialize`. Earlier releases
    /// did not do that, so their logs need not pass this check.
    pub(crate) fn admit(&self, payload: &[u8]) -> Result<(), UpgradeError> {
        (self.admit)(payload)
    }

    /// Checks whether this program can apply a logged command. A command that it cannot read would stop the replica.
    pub(crate) fn can_read(&self, version: u32, payload: &[u8]) -> Result<(), UpgradeError> {
        (self.can_read)(version, payload)
    }

    /// If a container has refused a version of a user's type, returns the error with that type's own numbers.
    pub(crate) fn in_users_versions(&self, error: UpgradeError) -> UpgradeError {
        let content = |version| self.version_parts.content(version);
        match error {
            UpgradeError::UnknownVersion { found, known }
                if self.types.is_some() && content(found) != content(known) =>
            {
                UpgradeError::UnknownVersion { found: content(found), known: content(known) }
            }
            error => error,
        }
    }

    /// The program's version of the value.
    pub(crate) fn version(&self) -> u32 {
        self.version
    }

    /// How versions of the value are compared.
    pub(crate) fn version_parts(&self) -> VersionParts {
        self.version_parts
    }

    pub(crate) fn environment(&self) -> Option<&(dyn Any + Send + Sync)> {
        self.environment.as_deref()
    }
}

impl std::fmt::Debug for ValueFactory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ValueFactory").finish_non_exhaustive()
    }
}

fn needs_decoding<V: Value>() -> bool {
    DescribedTypes::of_value::<V>().is_some_and(|types| types.needs_decoding)
}

fn validate<V: Value>(command: &[u8]) -> Result<(), UpgradeError> {
    Ok(catch_panic(|| check::<V::Command>(command)).map_err(UpgradeError::Failed)??)
}

fn check_by_decoding<V: Value>(command: &[u8]) -> Result<(), UpgradeError> {
    Ok(catch_panic(|| decode::<V::Command>(command).map(drop)).map_err(UpgradeError::Failed)??)
}

/// Decodes a command of any version. A command of another version must be converted. If the conversion panics, this
/// returns an `UpgradeError`. For a logged command, that error stops the replica.
///
/// The replica must stop, because other replicas may need no conversion, and run the command normally. If this replica
/// merely treated the command as failed, it would diverge from them.
fn decode_command<V: Value>(version: u32, bytes: &[u8]) -> Result<V::Command, UpgradeError> {
    if version == V::VERSION {
        return read_command::<V>(version, bytes);
    }
    catch_panic(|| read_command::<V>(version, bytes)).unwrap_or_else(|message| Err(UpgradeError::Failed(message)))
}

struct TypedValue<V> {
    value: V,
    /// The version in which the value is written.
    version: u32,
}

impl<V: Value> AnyValue for TypedValue<V> {
    fn command(&mut self, context: &Context<'_>, schema: u32, payload: &[u8]) -> Result<(Bytes, bool), CommandFault> {
        // Catch panics in all of the user's code, including the code that decodes the command, encodes the reply, and
        // drops both.
        let run = || {
            let command = match decode_command::<V>(schema, payload) {
                Ok(command) => command,
                // The leaders of all releases have validated each command, so invalid bytes prove that the types
                // differ. But their logs may have valid bytes that a hand-written `Deserialize` rejects.
                Err(UpgradeError::Malformed(error))
                    if schema == V::VERSION && !needs_decoding::<V>() && validate::<V>(payload).is_ok() =>
                {
                    return Err(CommandFault::Failed(error.to_string()));
                }
                Err(error) => return Err(CommandFault::Unreadable(error)),
            };
            let reply = self.value.command_in(context, command);
            Ok((conversions::keep_reply::<V>(schema, &reply).map_err(CommandFault::Failed)?, V::ran(&reply)))
        };
        catch_panic(run).unwrap_or_else(|message| Err(CommandFault::Failed(message)))
    }

    fn apply_result(&mut self, result: &LeaderResult) -> Result<(Bytes, bool), CommandFault> {
        whole_value_decider::apply(&mut self.value, result)
            .map_err(CommandFault::Unreadable)?
            .map_err(CommandFault::Failed)
    }

    fn digest(&self) -> Result<u64, NotCompared> {
        catch_panic(|| self.value.digest(self.version)).unwrap_or(Err("its encoding panics"))
    }

    fn largest_content(&self) -> (usize, String) {
        catch_panic(|| self.value.largest_content()).unwrap_or_default()
    }

    fn settle(&mut self, version: u32) -> Result<Option<&'static str>, UpgradeError> {
        catch_panic(|| conversions::settle(&mut self.value, version)).map_err(UpgradeError::Failed)?
    }

    fn start_query(&self, context: &Context<'_>, query: &[u8]) -> Result<Started, String> {
        catch_panic(|| {
            let query: V::Query = decode(query).map_err(|error| error.to_string())?;
            let rest = |rest: LongQuery<V::Answer>| RestOfQuery(Some(Box::new(|context| encoded(&rest(context)))));
            if let Some(long) = self.value.long_query(context, &query) {
                return Ok(Started::Long(rest(long)));
            }
            match self.value.table_query(context, query) {
                Ok(on_table) => Ok(Started::OnTable(rest(on_table))),
                Err(query) => encoded(&self.value.query_in(context, query)).map(Started::Answered),
            }
        })?
    }

    fn prefetch(&self, context: &Context<'_>, schema: u32, payload: &[u8]) -> Vec<Fetch> {
        if !V::HAS_TABLE {
            return Vec::new();
        }
        let list = || read_command::<V>(schema, payload).map(|command| self.value.prefetch(context, command));
        catch_panic(|| list().unwrap_or_default()).unwrap_or_default()
    }

    fn freeze(&self, version: u32) -> Box<dyn AnyValue> {
        Box::new(Self { value: self.value.clone(), version })
    }

    fn write_pieces(&self, sink: &mut dyn PieceSink) -> Result<(), PieceError> {
        let write = || write_snapshot(&self.value, self.version, &mut PieceWriter::new(sink));
        match catch_panic(write).map_err(PieceError::Failed)?? {
            true => Ok(()),
            false => Err(PieceError::Failed(format!("`write_pieces_as` does not support version {}", self.version))),
        }
    }

    fn version(&self) -> u32 {
        self.version
    }

    fn as_any(&self) -> &dyn Any {
        &self.value
    }

    fn table(&mut self) -> Option<&mut Table> {
        self.value.stored_table()
    }

    fn tidy(&mut self, context: &Context<'_>, bytes: u64) -> Result<Tidied, String> {
        catch_panic(|| self.value.tidy_table(context, bytes))
    }
}

fn encoded<T: Wire>(value: &T) -> Result<Bytes, String> {
    encode_to_vec(value).map(Bytes::from).map_err(|error| error.to_string())
}

/// Drops a value, and catches a panic of its destructor.
pub(crate) fn discard(value: Box<dyn AnyValue>) {
    if let Err(message) = catch_panic(|| drop(value)) {
        tracing::error!(message, "destructor of a value panicked; the value's resources may have leaked");
    }
}
