//! Converts a module's states, commands, replies, queries and answers between the formats of different versions. A
//! module is an agent type. The macro `versions!` generates conversions ([`Versions`]) that cover a range of earlier
//! versions. Values of a version outside that range are converted by the module's hand-written functions, such as
//! [`Agent::upgrade`].
//!
//! No hand-written function converts replies, queries or answers. Across such a change, they are identified by
//! fingerprints of their types instead (`TypeFingerprints`). So they still work if only the state has changed.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use checked_locks::RwLock;
use raft_kv::fingerprint;
use rafted_value::{UpgradeError, Wire, WireError, decode, encode_to_vec};

use crate::agent::Agent;
use crate::agent::floors::{Writing, floor_of};
use crate::agent::versions::{
    ConversionError, Description, Detail, FIRST_VERSION, JSON_STATE, Part, UNKNOWN_FORMAT, Versions, may_be_same_format,
};
use crate::stored::state::{HandlerError, StoredState, failed, unable};

/// Returns the module's generated conversions if they cover `version`. Returns `None` for the newest version, which
/// needs no conversion.
fn known<A: Agent>(version: u32) -> Option<Versions<A>> {
    // Return early, because almost all values have the newest version.
    if version == A::VERSION { None } else { A::versions().filter(|versions| versions.cover(version)) }
}

/// Turns a panic of a user's conversion into an error. Messages are also converted outside of handlers, by tasks that
/// serve many agents.
pub(crate) fn guarded<T>(convert: impl FnOnce() -> Result<T, ConversionError>) -> Result<T, ConversionError> {
    catch_unwind(AssertUnwindSafe(convert)).unwrap_or_else(|_| {
        let reason = "a conversion or a default panicked".to_owned();
        Err(WireError { what: "convert", type_name: "a message", reason }.into())
    })
}

fn read_message<T: Wire>(part: Part<T>, version: u32, bytes: &[u8]) -> Result<T, UpgradeError> {
    guarded(|| part.read(version, bytes)).map_err(unreadable)
}

fn unreadable(error: ConversionError) -> UpgradeError {
    match error {
        ConversionError::Wire(error) => UpgradeError::Malformed(error),
        other => UpgradeError::Failed(other.to_string()),
    }
}

/// Reads a state of any version.
pub fn read<A: Agent>(state: StoredState<'_>) -> Result<A, HandlerError> {
    let StoredState { version, form, bytes } = state;
    let is_newest = version == A::VERSION;
    let is_other_format = !may_be_same_format(form, state_format_id::<A>(version));
    let read = match is_newest {
        true => decode(bytes).map_err(UpgradeError::from),
        false if is_other_format => Err(UpgradeError::UnknownVersion { found: version, known: A::VERSION }),
        false => read_former_state::<A>(version, bytes),
    };
    if is_other_format || is_newest && read.is_err() {
        let cause = read.err().filter(|_| !is_other_format).map(|error| format!(" ({error})")).unwrap_or_default();
        return Err(HandlerError::OtherFormat(format!(
            "its state has version {version} of module {:?}, but this program has different types for that version: \
             start the program that wrote the state (see \"Go back\" in docs/operate/upgrades.md), \
             or write `#[since({})]` before each new field and variant, and \
             mark other changes with `#[changed]` or `#[removed]`, as in docs/build/versions.md{cause}",
            A::MODULE,
            version.saturating_add(1)
        )));
    }
    read.map_err(|error| match unable(error) {
        HandlerError::Unable(reason) if version < A::VERSION => HandlerError::Outdated(reason),
        other => other,
    })
}

/// Reads the state of an earlier version.
pub fn read_former_state<A: Agent>(version: u32, bytes: &[u8]) -> Result<A, UpgradeError> {
    match known::<A>(version) {
        _ if version == A::VERSION => Ok(decode(bytes)?),
        Some(versions) => versions.state.read(version, bytes).map_err(unreadable),
        None => A::upgrade(version, bytes),
    }
}

/// Encodes a state in the format of `version`. Returns `None` if that would lose data.
pub(crate) fn write_state<A: Agent>(version: u32, state: &A) -> Option<Vec<u8>> {
    match known::<A>(version) {
        Some(versions) => versions.state.write(version, state).ok(),
        None => state.downgrade(version),
    }
}

pub fn read_command<A: Agent>(version: u32, bytes: &[u8]) -> Result<A::Command, UpgradeError> {
    match known::<A>(version) {
        _ if version == A::VERSION => Ok(decode(bytes)?),
        Some(versions) => read_message(versions.command, version, bytes),
        None => A::upgrade_command(version, bytes),
    }
}

/// Encodes a command in the format of `version`. Returns `None` if that would lose data, or if that version has no such
/// command.
pub(crate) fn write_command<A: Agent>(version: u32, command: &A::Command) -> Option<Vec<u8>> {
    match known::<A>(version) {
        Some(versions) => guarded(|| versions.command.write(version, command)).ok(),
        None => A::downgrade_command(version, command),
    }
}

/// Encodes a command that will be stored. It gets the oldest version that can express it and is still allowed
/// (`floors.rs`), so that it survives a rollback.
pub(crate) fn write_oldest_command<A: Agent>(command: &A::Command) -> Result<(u32, Vec<u8>), HandlerError> {
    let Some(versions) = A::versions() else { return Ok((A::VERSION, encode_to_vec(command).map_err(failed)?)) };
    let writing = Writing::current();
    let oldest =
        if writing.module == A::MODULE { writing.oldest_for(versions.replaced()) } else { floor_of(A::MODULE) };
    guarded(|| versions.command.write_from(oldest.max(versions.first()).min(A::VERSION), command)).map_err(failed)
}

/// Whether a command of the version `from` is one that the version `to` has removed.
pub(crate) fn is_removed<A: Agent>(command: &A::Command, from: u32, to: u32) -> bool {
    let part = A::versions().map(|versions| versions.command);
    let Some(part) = part.filter(|part| from < to && part.facts().keeps_removed_variant) else { return false };
    match part.write(to, command) {
        Err(ConversionError::Removed { .. }) => true,
        // The newest format reports a removed variant only as text.
        Err(ConversionError::Wire(_)) => part.write(from, command).is_ok(),
        _ => false,
    }
}

/// Whether attributes or `Agent::upgrade` know a version of the state.
pub(crate) fn reads_state<A: Agent>(version: u32) -> bool {
    let upgrade = move || A::upgrade(version, &[]).map(drop);
    version == A::VERSION
        || known::<A>(version).is_some()
        || !matches!(catch_unwind(upgrade), Ok(Err(UpgradeError::UnknownVersion { .. })))
}

/// Returns the version before which the program has *retired* all others, with `oldest = N`, or with `versions!(N..)`
/// and no hand-written conversion.
pub(crate) fn retired_before<A: Agent>() -> u32 {
    static CACHE: RwLock<BTreeMap<TypeId, u32>> = RwLock::new(BTreeMap::new());
    let first = A::versions().map_or(FIRST_VERSION, |versions| versions.first());
    if first <= FIRST_VERSION {
        return FIRST_VERSION;
    }
    if let Some(former) = A::former() {
        return former.0.retired_before();
    }
    if let Some(cached) = CACHE.read().get(&TypeId::of::<A>()) {
        return *cached;
    }
    let oldest = if (FIRST_VERSION..first).any(reads_state::<A>) { FIRST_VERSION } else { first };
    *CACHE.write().entry(TypeId::of::<A>()).or_insert(oldest)
}

/// Re-encodes a command in the oldest format that can express it. All versions of a program then produce the same bytes
/// for the command. Nodes compare a hash of these bytes to recognize a retry, even if the retry comes from another
/// version of the program. Returns `None` if no earlier format can express the command.
pub(crate) fn oldest_form<A: Agent>(command: &[u8]) -> Option<Vec<u8>> {
    // Begin at `FIRST_VERSION`, even if `versions!` covers only later versions. If the command type has not changed
    // since an uncovered version, the bytes then match those from a program of that version.
    let versions = A::versions().filter(|_| A::VERSION > FIRST_VERSION)?;
    let command = decode(command).ok()?;
    (FIRST_VERSION..A::VERSION).find_map(|version| guarded(|| versions.command.write(version, &command)).ok())
}

/// Like [`oldest_form`], for a program that has retired the versions before `first`.
pub(crate) fn form_from<A: Agent>(first: u32, command: &[u8]) -> Option<Vec<u8>> {
    let part = A::versions()?.command;
    guarded(|| part.write_from(first, &decode(command)?)).ok().map(|(_, bytes)| bytes)
}

/// The start of a reply's header. The header consists of these magic bytes and the reply's version. Replies of version
/// 1 have no header.
///
/// Earlier releases of dist-agent do not know the header, but can still read a reply that has one. They decode with
/// rkyv, which reads a value from the end of the buffer, and ignores any bytes before the value.
const REPLY_VERSION: &[u8; 12] = b"\0replyof\xFF\xFE\xFD\0";

/// The size of the header. It is a multiple of 16, so that the value behind it stays aligned.
const REPLY_HEAD_BYTES: usize = REPLY_VERSION.len() + size_of::<u32>();

/// The start of an optional second header of 16 bytes, which ends with [`TypeFingerprints::reply`].
const REPLY_TYPE: &[u8; 8] = b"\0typeof\xFF";

/// This bit marks a query version as a fingerprint. Earlier releases refuse such a version like any unknown one.
const FINGERPRINT_BIT: u32 = 1 << 31;

/// Fingerprints of the newest types of a module that uses `versions!`.
#[derive(Clone, Copy)]
struct TypeFingerprints {
    reply: u64,
    /// The fingerprint of the query type and the answer type. It is sent in place of the query's version.
    query_version: u32,
}

impl TypeFingerprints {
    /// Returns the fingerprints of `A`. They are cached, because describing a type is slow.
    fn of<A: Agent>() -> Option<Self> {
        static CACHE: RwLock<BTreeMap<TypeId, TypeFingerprints>> = RwLock::new(BTreeMap::new());
        if let Some(cached) = CACHE.read().get(&TypeId::of::<A>()) {
            return Some(*cached);
        }
        let Versions { reply, query, answer, .. } = A::versions()?;
        let reply = fingerprint(reply.describe(A::VERSION, Detail::Released).stored().as_bytes());
        let query = [query.describe(A::VERSION, Detail::Released), answer.describe(A::VERSION, Detail::Released)];
        let query = query.map(|description| description.stored()).join("\n");
        let query_version = fingerprint(query.as_bytes()) as u32 | FINGERPRINT_BIT;
        Some(*CACHE.write().entry(TypeId::of::<A>()).or_insert(Self { reply, query_version }))
    }

    fn reply_head(self) -> Vec<u8> {
        [*REPLY_TYPE, self.reply.to_le_bytes()].concat()
    }
}

/// Encodes a reply in the format of `version`, the version in which the command was sent.
///
/// If the reply is an enum variant that `version` does not have, uses the newest format instead of failing. The sender
/// may still be able to read the reply: during an upgrade, even a new program sends its commands in an older format.
/// The sender may also be another agent, which never reads the reply.
///
/// If `version` is too old for the conversions, uses the newest format, and adds the fingerprint of the reply's type.
pub(crate) fn write_reply<A: Agent>(version: u32, reply: &A::Reply) -> Result<Vec<u8>, HandlerError> {
    let Some(versions) = A::versions() else { return encode_to_vec(reply).map_err(failed) };
    let fingerprints = (version < versions.first()).then(TypeFingerprints::of::<A>).flatten();
    let type_head = fingerprints.map(TypeFingerprints::reply_head).unwrap_or_default();
    let older = Some(version).filter(|version| versions.cover(*version));
    let older = older.and_then(|version| Some((version, versions.reply.write_lossy(version, reply).ok()?)));
    let (version, encoded) = match older {
        Some(older) => older,
        None => (A::VERSION, encode_to_vec(reply).map_err(failed)?),
    };
    if version == FIRST_VERSION {
        return Ok(encoded);
    }
    Ok([&REPLY_VERSION[..], &version.to_le_bytes(), &type_head, &encoded].concat())
}

/// Puts the header of a reply before any encoded value. [`split_reply`] removes it.
pub(crate) fn with_version(version: u32, encoded: &[u8]) -> Vec<u8> {
    [&REPLY_VERSION[..], &version.to_le_bytes(), encoded].concat()
}

/// Decodes a reply of any version, even that of a removed method.
pub(crate) fn decode_reply<A: Agent>(reply: Vec<u8>) -> Result<A::Reply, HandlerError> {
    let (version, encoded) = split_reply(&reply);
    match known::<A>(version).filter(|_| !encoded.starts_with(REPLY_TYPE)) {
        Some(versions) => read_message(versions.reply, version, encoded).map_err(unable),
        None => decode(&read_reply::<A>(reply)?).map_err(|error| HandlerError::Malformed(error.to_string())),
    }
}

/// Returns the version of a reply, and the bytes after its header.
pub(crate) fn split_reply(reply: &[u8]) -> (u32, &[u8]) {
    let head = reply.split_at_checked(REPLY_HEAD_BYTES).and_then(|(head, encoded)| {
        let version = head.strip_prefix(REPLY_VERSION)?.try_into().ok()?;
        Some((u32::from_le_bytes(version), encoded))
    });
    head.unwrap_or((FIRST_VERSION, reply))
}

/// Converts a reply of any version to the newest format.
pub(crate) fn read_reply<A: Agent>(reply: Vec<u8>) -> Result<Vec<u8>, HandlerError> {
    let Some(versions) = A::versions() else { return Ok(reply) };
    let (version, encoded) = split_reply(&reply);
    let fingerprints = encoded.starts_with(REPLY_TYPE).then(TypeFingerprints::of::<A>).flatten();
    if let Some(of_same_type) = fingerprints.and_then(|own| encoded.strip_prefix(&own.reply_head()[..])) {
        return Ok(of_same_type.to_vec());
    }
    match version {
        _ if versions.cover(version) => newest(read_message(versions.reply, version, encoded)),
        _ if version < versions.first() && version < retired_before::<A>() => Err(failed(format!(
            "the reply has version {version}, which this program has retired: read the state to see the result"
        ))),
        // The reply either has the newest version, or is too old for the conversions of `versions!`. Return it
        // unconverted. A reply from a program without `versions!` has no header, so it counts as version 1.
        _ if version <= A::VERSION && encoded.len() == reply.len() => Ok(reply),
        _ if version <= A::VERSION => Ok(encoded.to_vec()),
        _ => Err(failed(format!(
            "the reply has version {version}, but this program has {}: retry with the same idempotency key on an \
             upgraded node",
            A::VERSION
        ))),
    }
}

/// Whether this program can answer queries of `version`.
pub(crate) fn answers<A: Agent>(version: u32) -> bool {
    version == A::QUERY_VERSION
        || known::<A>(version).is_some()
        || TypeFingerprints::of::<A>().is_some_and(|own| own.query_version == version)
}

pub(crate) fn read_query<A: Agent>(version: u32, query: &[u8]) -> Result<A::Query, HandlerError> {
    let query = match known::<A>(version).filter(|_| version != A::QUERY_VERSION) {
        Some(versions) => read_message(versions.query, version, query),
        None => decode(query).map_err(UpgradeError::from),
    };
    query.map_err(|error| HandlerError::Malformed(error.to_string()))
}

/// Prepares a query for a node that has refused it in the version `refused`, and whose own version is `theirs`. Returns
/// the version and the bytes for the next attempt, or `None` if that node cannot answer the query.
pub(crate) fn adapt_query<A: Agent>(refused: u32, theirs: u32, query: &[u8]) -> Option<(u32, Vec<u8>)> {
    let (version, query) = match known::<A>(theirs) {
        Some(versions) => (theirs, guarded(|| versions.query.write(theirs, &decode(query)?)).ok()?),
        None => (TypeFingerprints::of::<A>()?.query_version, query.to_vec()),
    };
    (version != refused).then_some((version, query))
}

pub(crate) fn write_answer<A: Agent>(version: u32, answer: &A::Answer) -> Result<Vec<u8>, HandlerError> {
    match known::<A>(version).filter(|_| version != A::QUERY_VERSION) {
        Some(versions) => guarded(|| versions.answer.write_lossy(version, answer)).map_err(|error| {
            failed(format!("its answer does not exist in version {version}, in which the query was sent: {error}"))
        }),
        None => versioned_types::foreign::transient(|| encode_to_vec(answer)).map_err(failed),
    }
}

/// Converts an answer to the newest format.
pub(crate) fn read_answer<A: Agent>(version: u32, answer: Vec<u8>) -> Result<Vec<u8>, HandlerError> {
    match known::<A>(version).filter(|_| version != A::QUERY_VERSION) {
        Some(versions) => newest(read_message(versions.answer, version, &answer)),
        None => Ok(answer),
    }
}

fn newest<T: Wire>(read: Result<T, UpgradeError>) -> Result<Vec<u8>, HandlerError> {
    read.map_err(failed).and_then(|read| encode_to_vec(&read).map_err(failed))
}

/// One of a module's types, as declared in one version.
#[derive(Debug, Clone, PartialEq)]
pub struct ModuleType {
    /// "state", "command", "reply", "query" or "answer".
    pub(crate) part: &'static str,
    pub(crate) version: u32,
    /// The description that earlier releases compare.
    pub(crate) description: Description,
    pub(crate) full: Description,
}

impl ModuleType {
    /// Describes a state that an app stores as JSON. The node's side of the app compares the types within it.
    pub fn json_state(version: u32) -> Self {
        let description = Description::parse(&format!("0\t{JSON_STATE}")).unwrap_or_default();
        Self { part: "state", version, full: description.clone(), description }
    }

    fn of<T: Wire>(part: &'static str, version: u32, conversions: Part<T>) -> Self {
        let [description, full] = [Detail::Released, Detail::Full].map(|detail| conversions.describe(version, detail));
        Self { part, version, description, full }
    }

    fn without_versions<T: Wire>(part: &'static str, version: u32) -> Self {
        Self { part, version, description: Description::of_size::<T>(), full: versioned_types::describe::<T>() }
    }
}

/// Describes the module's types in all known versions.
pub(crate) fn types<A: Agent>() -> Vec<ModuleType> {
    let Some(versions) = A::versions() else {
        // Leave out the reply type. A module that does not use `versions!` is allowed to change that type without
        // raising its version number.
        return vec![
            ModuleType::without_versions::<A>("state", A::VERSION),
            ModuleType::without_versions::<A::Command>("command", A::VERSION),
            ModuleType::without_versions::<A::Query>("query", A::QUERY_VERSION),
            ModuleType::without_versions::<A::Answer>("answer", A::QUERY_VERSION),
        ];
    };
    let of_version = |version| {
        [
            ModuleType::of("state", version, versions.state),
            ModuleType::of("command", version, versions.command),
            ModuleType::of("reply", version, versions.reply),
            ModuleType::of("query", version, versions.query),
            ModuleType::of("answer", version, versions.answer),
        ]
    };
    (versions.first()..=A::VERSION).flat_map(of_version).collect()
}

/// Returns an id for the format of the state type in `version`. The id is stored with each state. A program compares
/// the stored id with its own, so that it does not misread a state that has a different format.
pub(crate) fn state_format_id<A: Agent>(version: u32) -> u32 {
    static FORMS: RwLock<BTreeMap<(TypeId, u32), u32>> = RwLock::new(BTreeMap::new());
    let key = (TypeId::of::<A>(), version);
    if let Some(form) = FORMS.read().get(&key) {
        return *form;
    }
    let description = match A::versions() {
        Some(versions) if version == A::VERSION || versions.cover(version) => {
            Some(versions.state.describe(version, Detail::Released))
        }
        None if version == A::VERSION => Some(Description::of_size::<A>()),
        _ => None,
    };
    let form = description.map_or(UNKNOWN_FORMAT, |description| description.form());
    FORMS.write().insert(key, form);
    form
}
