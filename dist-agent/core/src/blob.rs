//! The value type of the key-value maps (keyspaces) that are served over HTTP: plain bytes, which may expire.
//!
//! The time at which a key expires is part of its value. So it survives elections, restarts and moves between shards.
//! It is a *log time*: it is measured by the timestamps of the shard's log entries, which are the same on all replicas.

use std::ops::RangeInclusive;
use std::time::Duration;

use raft_kv::{Expiry, KeyedValue, OlderForms, Outcome, RequestRules};
use rafted_value::{Context, LogTime};

use crate::forms::{BLOB, HIDES_EXPIRED_SINCE};

/// The allowed lifetimes of a key that expires: 1 s to 10 years. The minimum is the interval at which shards check for
/// expired keys.
pub const LIFETIMES: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(10 * 365 * 24 * 3_600);

/// The maximum size of a value.
pub const MAX_VALUE_BYTES: usize = 1 << 20;

/// The value of `Blob::expires_at` for a key that does not expire. An `Option` would cost 8 more bytes for each key.
pub(crate) const NEVER: u64 = 0;

rafted_value::messages! {
    /// The bytes of one key.
    #[derive(Eq)]
    pub struct Blob {
        pub(crate) bytes: Vec<u8>,
        /// The log time in ms at which the key expires, or [`NEVER`].
        pub(crate) expires_at: u64,
    }

    /// A write. The reply is whether there was a value before. The larger variants are boxed, because every command in
    /// the log is as large as the largest variant.
    #[derive(Eq)]
    pub enum BlobCommand {
        /// Stores these bytes. The key does not expire.
        Put(Vec<u8>),
        /// Deletes the value.
        Delete,
        /// Stores these bytes. The key expires after this many ms.
        PutFor(Box<(Vec<u8>, u64)>),
        /// Stores these bytes. The key expires at this log time in ms. A restore uses this command.
        PutUntil(Box<(Vec<u8>, u64)>),
    }
}

impl KeyedValue for Blob {
    const RUNS_ON_LEADER: bool = false;
    const NAME: &'static str = "blob";
    /// Version 2 adds the expiry. Version 3 has the same layout, but its commands treat an expired key as missing.
    const VERSION: u32 = BLOB.newest();
    const PARKS: bool = true;
    const IS_BUILT_IN: bool = true;
    const EXPIRY: Option<&'static dyn Expiry<Self>> = Some(&Features);
    const REQUESTS: &'static dyn RequestRules<Self> = &Features;
    type Command = BlobCommand;
    type Reply = bool;
    type Query = ();
    type Answer = Vec<u8>;

    fn shares_entries(_: u32) -> bool {
        true
    }

    fn version_in(forms: u32) -> u32 {
        BLOB.at(forms)
    }

    fn older<F: OlderForms<Self>>(version: u32, forms: F) -> F::Found {
        crate::released::blobs::select(version, forms)
    }

    /// Runs the command at log time 0. Shards call [`KeyedValue::command_in`] instead.
    fn command(current: Option<&Self>, key: &str, command: BlobCommand) -> Outcome<Self, bool> {
        Self::command_in(&Context::new(LogTime::default(), 0, None), current, key, command)
    }

    fn command_in(context: &Context<'_>, current: Option<&Self>, _: &str, command: BlobCommand) -> Outcome<Self, bool> {
        let existed = current.is_some();
        let (bytes, expires_at) = match command {
            BlobCommand::Put(bytes) => (bytes, NEVER),
            BlobCommand::Delete => return Outcome::remove(existed),
            BlobCommand::PutFor(put) => (put.0, context.log_time().as_millis().saturating_add(put.1)),
            BlobCommand::PutUntil(put) => *put,
        };
        Outcome::set(Self { bytes, expires_at }, existed)
    }

    fn query(&self, _: &str, (): ()) -> Vec<u8> {
        self.bytes.clone()
    }

    fn size(&self) -> u64 {
        self.bytes.len() as u64
    }
}

struct Features;

impl Expiry<Blob> for Features {
    fn deadline(&self, value: &Blob) -> Option<LogTime> {
        (value.expires_at != NEVER).then(|| LogTime::from_millis(value.expires_at))
    }

    fn first_version(&self) -> u32 {
        HIDES_EXPIRED_SINCE
    }
}

impl RequestRules<Blob> for Features {
    fn is_numbered(&self, client: &str) -> bool {
        crate::error::IdempotencyKey::is_numbered(client)
    }

    fn hides_deleted_keys(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use raft_kv::{HashRange, Precondition, Run, Shard, ShardCommand, ShardId, ShardReply, Step};
    use rafted_value::{Value, Wire, encode};

    use super::*;

    fn put_for(millis: u64) -> BlobCommand {
        BlobCommand::PutFor(Box::new((vec![7; 100], millis)))
    }

    #[test]
    fn the_memory_of_a_shard_stays_flat_while_expiring_keys_are_written_for_a_day() {
        let mut shard = Shard::<Blob>::default();
        let serve = Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL };
        shard.command(ShardCommand::Take(serve));
        let at = |seconds: u64| Context::new(LogTime::from_millis(seconds * 1_000), seconds, None);
        let (hour, mut after_an_hour) = (3_600, 0);
        for seconds in (20..=24 * hour).step_by(20) {
            let key = format!("session-{seconds:05}");
            let run = Run { key, precondition: Precondition::None, once: None, command: put_for(hour * 1_000) };
            assert!(matches!(shard.command_in(&at(seconds), ShardCommand::Run(run)), ShardReply::Ran(_)));
            shard.command_in(&at(seconds), ShardCommand::Tick { limit: 1_000 });
            assert_eq!(shard.stats().keys, seconds.min(hour) / 20, "keys after {seconds} s");
            if seconds <= hour {
                after_an_hour = shard.memory_bytes();
            }
            assert_eq!(shard.memory_bytes(), after_an_hour, "bytes after {seconds} s");
        }
        shard.command_in(&at(25 * hour), ShardCommand::Tick { limit: 1_000 });
        assert_eq!((shard.memory_bytes(), shard.next_deadline()), (0, None));
    }

    #[test]
    fn conditions_treat_an_expired_key_as_missing_except_in_log_entries_of_earlier_releases() {
        for (forms, millis, exists) in [(4, 999, true), (4, 1_000, false), (3, 9_000, true)] {
            let (mut shard, version) = (Shard::<Blob>::default(), Shard::<Blob>::version_in(forms));
            shard.command(ShardCommand::Take(Step::Serve {
                id: ShardId { keyspace: 1, shard: 0 },
                range: HashRange::ALL,
            }));
            let put = |shard: &mut Shard<Blob>, millis, precondition| {
                let run =
                    ShardCommand::Run(Run { key: "lock".into(), precondition, once: None, command: put_for(1_000) });
                // Both versions have the same layout.
                let logged = encode(&run).unwrap();
                let context = Context::new(LogTime::from_millis(millis), millis, None).with_version(version);
                match shard.command_in(&context, Shard::<Blob>::upgrade_command(version, &logged).unwrap()) {
                    ShardReply::Ran(ran) => ran.version,
                    _ => None,
                }
            };
            let first = put(&mut shard, 0, Precondition::None).unwrap();
            let conditions = [Precondition::Absent, Precondition::Present, Precondition::VersionIs(first)];
            let held = conditions.map(|condition| put(&mut shard.clone(), millis, condition).is_some());
            assert_eq!(held, [!exists, exists, exists], "forms {forms}, after {millis} ms");
        }
    }

    #[test]
    fn the_stored_bytes_of_version_2_are_these() {
        fn hex(value: &impl Wire) -> String {
            encode(value).unwrap().iter().map(|byte| format!("{byte:02x}")).collect()
        }
        let written = [
            hex(&Blob { bytes: vec![1], expires_at: 2 }),
            hex(&BlobCommand::Put(vec![1])),
            hex(&BlobCommand::Delete),
            hex(&BlobCommand::PutFor(Box::new((vec![1], 2)))),
            hex(&BlobCommand::PutUntil(Box::new((vec![1], 2)))),
        ];
        let stored = [
            "0100000000000000f8ffffff010000000200000000000000",
            "0100000000000000f8ffffff01000000",
            "010000000000000000000000",
            "0100000000000000f8ffffff01000000020000000000000002000000ecffffff00000000",
            "0100000000000000f8ffffff01000000020000000000000003000000ecffffff00000000",
        ];
        assert_eq!(written, stored);
    }

    #[test]
    fn a_write_replaces_the_bytes_and_returns_whether_the_key_existed() {
        let put = |current: Option<&Blob>| Blob::command(current, "k", BlobCommand::Put(b"new".to_vec()));
        let blob = Blob { bytes: b"old".to_vec(), expires_at: NEVER };
        assert_eq!(put(None), Outcome::set(Blob { bytes: b"new".to_vec(), expires_at: NEVER }, false));
        assert_eq!(put(Some(&blob)), Outcome::set(Blob { bytes: b"new".to_vec(), expires_at: NEVER }, true));
        assert_eq!(Blob::command(Some(&blob), "k", BlobCommand::Delete), Outcome::remove(true));
        assert_eq!(Blob::command(None, "k", BlobCommand::Delete), Outcome::remove(false));
        assert_eq!(blob.query("k", ()), b"old");
    }
}
