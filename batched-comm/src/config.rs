//! The settings of an endpoint. An [`EndpointConfig`] with invalid settings cannot be created.
//!
//! The validation is in [`Batching::checked`] and [`EndpointConfig::checked`]. It is run by
//! [`EndpointConfigBuilder::build`], and by each setter that returns a `Result`.

use std::time::Duration;

use crate::error::ConfigError;

/// The maximum size of a message, in bytes. Larger content needs a bulk transfer.
pub const MAX_MESSAGE_BYTES: usize = 8 * 1024 * 1024;

/// The upper limit for the setting `max_batch_messages`. A message that is addressed to a list of `n` mailboxes counts
/// as `1 + n` messages: one for the message itself, and one for each mailbox.
pub(crate) const MAX_BATCH_MESSAGES: u32 = 65_536;

/// The upper limit for [`Batching::max_batch_bytes`].
pub const MAX_BATCH_BYTES: usize = 1024 * 1024;

/// Generates a getter for each setting.
macro_rules! getters {
    ($($(#[$doc:meta])* $setting:ident: $type:ty,)+) => {
        $($(#[$doc])* pub fn $setting(&self) -> $type {
            self.$setting
        })+
    };
}

/// Generates a setter of [`EndpointConfigBuilder`] for each setting.
macro_rules! setters {
    ($($(#[$doc:meta])* $setting:ident: $type:ty => $($field:ident).+,)+) => {
        $($(#[$doc])* pub fn $setting(mut self, $setting: $type) -> Self {
            self.unchecked.$($field).+ = $setting;
            self
        })+
    };
}

/// How batches are compressed.
///
/// A batch that would shrink by less than 10 % is sent uncompressed. Batches are also sent uncompressed if the peer
/// does not support the chosen algorithm.
// The discriminants are part of the wire format: they are sent in batch headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Compression {
    /// No compression: batches are sent from the buffer in which they were gathered.
    #[default]
    None = 0,
    /// LZ4 blocks. On a very fast network, LZ4 brings no gain: compressing takes as much time as it saves in
    /// transmission.
    Lz4 = 1,
    /// Zstandard at level 1, for slow links. It compresses better than LZ4, but uses more CPU. It needs the feature
    /// `zstd`, which is on by default.
    Zstd = 2,
}

/// The batch settings. They can be changed while the endpoint runs.
///
/// With the defaults, a message never waits for its batch to fill, so an idle connection adds no delay. Under load,
/// batches still grow, because messages accumulate while the previous batch is written. In benchmarks, a `max_wait`
/// above zero made [`Endpoint::cast`](crate::Endpoint::cast) slower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Batching {
    max_wait: Duration,
    max_batch_messages: u32,
    max_batch_bytes: usize,
    compression: Compression,
}

impl Default for Batching {
    fn default() -> Self {
        Batching {
            max_wait: Duration::ZERO,
            max_batch_messages: 4096,
            max_batch_bytes: 256 * 1024,
            compression: Compression::None,
        }
    }
}

impl Batching {
    getters! {
        /// How long a message may wait for other messages to join its batch.
        max_wait: Duration,
        /// The maximum number of messages in a batch.
        max_batch_messages: u32,
        /// The size at which a batch is full. A batch can exceed this size by at most one message.
        max_batch_bytes: usize,
        /// How batches are compressed.
        compression: Compression,
    }

    /// Sets how long a message may wait for other messages to join its batch: zero (the default) to one second.
    pub fn with_max_wait(self, max_wait: Duration) -> Result<Self, ConfigError> {
        Batching { max_wait, ..self }.checked()
    }

    /// Sets the maximum number of messages in a batch: 1 to 65,536 (default 4,096).
    pub fn with_max_batch_messages(self, max_batch_messages: u32) -> Result<Self, ConfigError> {
        Batching { max_batch_messages, ..self }.checked()
    }

    /// Sets the size at which a batch is full: 1 KiB to 1 MiB (default 256 KiB).
    pub fn with_max_batch_bytes(self, max_batch_bytes: usize) -> Result<Self, ConfigError> {
        Batching { max_batch_bytes, ..self }.checked()
    }

    /// Sets how batches are compressed (default: not at all). [`Compression::Zstd`] is refused if the feature `zstd` is
    /// off.
    pub fn with_compression(self, compression: Compression) -> Result<Self, ConfigError> {
        Batching { compression, ..self }.checked()
    }

    /// Returns the settings if all of them are in range.
    fn checked(self) -> Result<Self, ConfigError> {
        in_range("max_wait", self.max_wait, Duration::ZERO, Duration::from_secs(1))?;
        in_range("max_batch_messages", self.max_batch_messages, 1, MAX_BATCH_MESSAGES)?;
        in_range("max_batch_bytes", self.max_batch_bytes, 1024, MAX_BATCH_BYTES)?;
        if self.compression == Compression::Zstd && !cfg!(feature = "zstd") {
            let allowed = "None or Lz4: this program was built without the feature zstd".into();
            return Err(ConfigError { setting: "compression", given: format!("{:?}", self.compression), allowed });
        }
        Ok(self)
    }
}

/// The settings of an endpoint, for [`Endpoint::bind_with`](crate::Endpoint::bind_with).
///
/// ```
/// use std::time::Duration;
/// use batched_comm::{Compression, EndpointConfig};
///
/// let config = EndpointConfig::builder()
///     .max_queued_bytes(256 * 1024)
///     .hello_timeout(Duration::from_secs(5))
///     .compression(Compression::Lz4)
///     .build()?;
/// # assert_eq!(config.max_queued_bytes(), 256 * 1024);
///
/// let error = EndpointConfig::builder().max_queued_bytes(1).build().unwrap_err();
/// assert_eq!(error.to_string(), "max_queued_bytes = 1: allowed is 4096 to 67108864");
/// # Ok::<(), batched_comm::error::ConfigError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointConfig {
    batching: Batching,
    max_queued_bytes: usize,
    max_message_bytes: usize,
    hello_timeout: Duration,
    ping_interval: Duration,
    suspect_after: Duration,
    dead_after: Duration,
    lower_backoff: Duration,
    upper_backoff: Duration,
    instance: Option<u64>,
    network_thread: bool,
    is_client: bool,
}

impl Default for EndpointConfig {
    fn default() -> Self {
        EndpointConfig {
            batching: Batching::default(),
            // A larger queue would only add delay. The network stays busy anyway, because the messages pass through two
            // more buffers after this queue. The first holds the batches that are being written, and can be as large as
            // the queue. The second is the 2 MiB send buffer of quinn, the QUIC library.
            max_queued_bytes: 1024 * 1024,
            max_message_bytes: MAX_MESSAGE_BYTES,
            hello_timeout: Duration::from_secs(2),
            ping_interval: Duration::from_millis(100),
            suspect_after: Duration::from_millis(400),
            dead_after: Duration::from_millis(1200),
            lower_backoff: Duration::from_millis(50),
            upper_backoff: Duration::from_secs(1),
            instance: None,
            network_thread: true,
            is_client: false,
        }
    }
}

impl EndpointConfig {
    /// Creates the default settings.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a builder, whose [`build`](EndpointConfigBuilder::build) checks all settings together. Settings that you
    /// leave out keep their defaults.
    pub fn builder() -> EndpointConfigBuilder {
        EndpointConfigBuilder { unchecked: Self::default() }
    }

    getters! {
        /// The initial batch settings.
        batching: Batching,
        /// The number of bytes that may be queued for one peer before `send` has to wait.
        max_queued_bytes: usize,
        /// The maximum size of an outgoing message.
        max_message_bytes: usize,
        /// The timeout for the hello, in which the two sides of a new connection identify themselves.
        hello_timeout: Duration,
        /// How often an idle connection is pinged.
        ping_interval: Duration,
        /// How long a peer may be silent before it is considered suspect.
        suspect_after: Duration,
        /// How long a peer may be silent before it is considered dead and its connection is closed.
        dead_after: Duration,
        /// The initial limit for the pause before a reconnect. Each pause is random, between zero and the limit. The
        /// limit doubles after each failed attempt.
        lower_backoff: Duration,
        /// The maximum pause before a reconnect, however many attempts have failed.
        upper_backoff: Duration,
        /// The instance number, which must differ each time the node starts, so that peers detect a restart. `None`
        /// means that a random number is used.
        instance: Option<u64>,
        /// Whether network I/O runs on a dedicated thread.
        network_thread: bool,
        /// Whether the endpoint is a client.
        is_client: bool,
    }

    /// Makes the endpoint a *client*: it can dial nodes, but cannot be dialled. Any number of client processes may use
    /// one certificate at the same time, even the certificate of a node. Each client still has a unique name
    /// ([`NodeName::is_client`](crate::NodeName::is_client)). A node forgets a client when the client's connection
    /// ends. At most [`MAX_CLIENTS`](crate::limits::MAX_CLIENTS) clients can be connected to one node at the same time.
    pub fn as_client(self) -> Self {
        EndpointConfig { is_client: true, ..self }
    }

    /// Sets whether network I/O runs on a dedicated thread (the default) or as a task of the current runtime.
    ///
    /// With a dedicated thread, the node still answers pings and receives messages while your code blocks the runtime.
    /// Bulk transfers get a second dedicated thread, which starts with the first transfer.
    ///
    /// Without a dedicated thread, a call (a request and its answer) does not have to wake another thread. If only one
    /// call is in flight at a time, this lowers its latency by about 50 %. But in this mode, code that keeps the
    /// runtime busy delays the network, and other nodes may consider this node suspect or dead.
    pub fn with_network_thread(self, network_thread: bool) -> Self {
        EndpointConfig { network_thread, ..self }
    }

    /// Sets the initial batch settings.
    pub fn with_batching(self, batching: Batching) -> Self {
        EndpointConfig { batching, ..self }
    }

    /// Sets how many bytes may be queued for one peer: 4 KiB to 64 MiB (default 1 MiB). The queue can exceed this limit
    /// by one message.
    pub fn with_max_queued_bytes(self, max_queued_bytes: usize) -> Result<Self, ConfigError> {
        EndpointConfig { max_queued_bytes, ..self }.checked()
    }

    /// Sets the maximum size of an outgoing message: 1 byte to 8 MiB (default 8 MiB).
    pub fn with_max_message_bytes(self, max_message_bytes: usize) -> Result<Self, ConfigError> {
        EndpointConfig { max_message_bytes, ..self }.checked()
    }

    /// Sets the timeout for the hello, in which the two sides of a new connection identify themselves: 50 ms to 60 s
    /// (default 2 s).
    pub fn with_hello_timeout(self, hello_timeout: Duration) -> Result<Self, ConfigError> {
        EndpointConfig { hello_timeout, ..self }.checked()
    }

    /// Sets the timing of failure detection. An idle connection is pinged every `ping_interval` (default 100 ms). A
    /// silent peer is considered suspect after `suspect_after` (default 400 ms), and dead after `dead_after` (default
    /// 1.2 s). Two conditions must hold: `ping_interval * 2 <= suspect_after` and
    /// `suspect_after + ping_interval <= dead_after`.
    pub fn with_liveness(
        self,
        ping_interval: Duration,
        suspect_after: Duration,
        dead_after: Duration,
    ) -> Result<Self, ConfigError> {
        EndpointConfig { ping_interval, suspect_after, dead_after, ..self }.checked()
    }

    /// Sets the backoff between attempts to connect. Each pause is random, between zero and a limit. The limit starts
    /// at `lower` (default 50 ms), and doubles after each failed attempt until it reaches `upper` (default 1 s). A
    /// connection that lasted for less than `2 * upper` counts as a failed attempt.
    pub fn with_backoff(self, lower: Duration, upper: Duration) -> Result<Self, ConfigError> {
        EndpointConfig { lower_backoff: lower, upper_backoff: upper, ..self }.checked()
    }

    /// Sets the instance number. Peers detect a restart by a change of this number, so you must use a different number
    /// each time the node starts.
    pub fn with_instance(self, instance: u64) -> Self {
        EndpointConfig { instance: Some(instance), ..self }
    }

    /// Returns the settings if all of them are in range.
    fn checked(self) -> Result<Self, ConfigError> {
        let (ms, seconds) = (Duration::from_millis, Duration::from_secs);
        let Self { ping_interval, suspect_after, dead_after, lower_backoff, upper_backoff, .. } = self;
        self.batching.checked()?;
        in_range("max_queued_bytes", self.max_queued_bytes, 4 * 1024, 64 * 1024 * 1024)?;
        in_range("max_message_bytes", self.max_message_bytes, 1, MAX_MESSAGE_BYTES)?;
        in_range("hello_timeout", self.hello_timeout, ms(50), seconds(60))?;
        in_range("dead_after", dead_after, ms(20), seconds(60))?;
        in_range("suspect_after", suspect_after, ms(10), dead_after.saturating_sub(ping_interval))?;
        in_range("ping_interval", ping_interval, ms(5), suspect_after / 2)?;
        in_range("upper_backoff", upper_backoff, ms(1), seconds(600))?;
        in_range("lower_backoff", lower_backoff, ms(1), upper_backoff)?;
        Ok(self)
    }
}

/// Collects the settings of an endpoint and checks them at the end. [`EndpointConfig::builder`] creates it.
///
/// The linked methods give the range and the default of each setting.
#[derive(Debug, Clone)]
#[must_use = "settings take effect in the `EndpointConfig` that `build` returns"]
pub struct EndpointConfigBuilder {
    /// The settings, which may be out of range until `build` has checked them.
    unchecked: EndpointConfig,
}

impl EndpointConfigBuilder {
    setters! {
        /// How long a message may wait for other messages to join its batch: [`Batching::with_max_wait`].
        max_wait: Duration => batching.max_wait,
        /// The maximum number of messages in a batch: [`Batching::with_max_batch_messages`].
        max_batch_messages: u32 => batching.max_batch_messages,
        /// The size at which a batch is full: [`Batching::with_max_batch_bytes`].
        max_batch_bytes: usize => batching.max_batch_bytes,
        /// How batches are compressed: [`Batching::with_compression`].
        compression: Compression => batching.compression,
        /// The number of bytes that may be queued for one peer before `send` has to wait:
        /// [`EndpointConfig::with_max_queued_bytes`].
        max_queued_bytes: usize => max_queued_bytes,
        /// The maximum size of an outgoing message: [`EndpointConfig::with_max_message_bytes`].
        max_message_bytes: usize => max_message_bytes,
        /// The timeout for the hello, in which the two sides of a new connection identify themselves:
        /// [`EndpointConfig::with_hello_timeout`].
        hello_timeout: Duration => hello_timeout,
        /// How often an idle connection is pinged: [`EndpointConfig::with_liveness`].
        ping_interval: Duration => ping_interval,
        /// How long a peer may be silent before it is considered suspect: [`EndpointConfig::with_liveness`].
        suspect_after: Duration => suspect_after,
        /// How long a peer may be silent before it is considered dead: [`EndpointConfig::with_liveness`].
        dead_after: Duration => dead_after,
        /// Whether network I/O runs on a dedicated thread: [`EndpointConfig::with_network_thread`].
        network_thread: bool => network_thread,
    }

    /// The backoff between attempts to connect: [`EndpointConfig::with_backoff`].
    pub fn backoff(mut self, lower: Duration, upper: Duration) -> Self {
        (self.unchecked.lower_backoff, self.unchecked.upper_backoff) = (lower, upper);
        self
    }

    /// The instance number, which must differ each time the node starts: [`EndpointConfig::with_instance`].
    pub fn instance(mut self, instance: u64) -> Self {
        self.unchecked.instance = Some(instance);
        self
    }

    /// Makes the endpoint a client: [`EndpointConfig::as_client`].
    pub fn client(mut self) -> Self {
        self.unchecked.is_client = true;
        self
    }

    /// Checks all settings.
    ///
    /// # Errors
    /// If a setting is out of its range. The error names the first such setting, its value and the allowed range.
    pub fn build(self) -> Result<EndpointConfig, ConfigError> {
        self.unchecked.checked()
    }
}

fn in_range<T: PartialOrd + std::fmt::Debug>(
    setting: &'static str,
    given: T,
    lower: T,
    upper: T,
) -> Result<(), ConfigError> {
    if lower <= given && given <= upper {
        return Ok(());
    }
    Err(ConfigError { setting, given: format!("{given:?}"), allowed: format!("{lower:?} to {upper:?}") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_refused_with_the_allowed_range() {
        let error = Batching::default().with_max_batch_messages(0).unwrap_err();
        assert_eq!(error.to_string(), "max_batch_messages = 0: allowed is 1 to 65536");
        let zstd = Batching::default().with_compression(Compression::Zstd);
        if cfg!(feature = "zstd") {
            assert_eq!(zstd.unwrap().compression(), Compression::Zstd);
        } else {
            let error = zstd.unwrap_err().to_string();
            assert_eq!(
                error,
                "compression = Zstd: allowed is None or Lz4: this program was built without the feature zstd"
            );
        }
        let ms = Duration::from_millis;
        let config = EndpointConfig::new();
        assert!(config.clone().with_liveness(ms(100), ms(150), ms(1000)).is_err());
        assert!(config.clone().with_liveness(ms(100), ms(900), ms(800)).is_err());
        assert!(config.clone().with_liveness(ms(50), ms(100), ms(120)).is_err());
        assert!(config.clone().with_liveness(ms(50), ms(100), ms(300)).is_ok());
        assert!(config.clone().with_backoff(ms(10), ms(5)).is_err());
        assert!(config.with_max_message_bytes(MAX_MESSAGE_BYTES + 1).is_err());
    }

    #[test]
    fn the_builder_and_the_setters_create_the_same_config() {
        let (ms, config) = (Duration::from_millis, EndpointConfig::new);
        assert_eq!(EndpointConfig::builder().build(), Ok(config()));
        let built = EndpointConfig::builder()
            .max_wait(ms(1))
            .max_batch_messages(2)
            .max_batch_bytes(2048)
            .compression(Compression::Lz4)
            .max_queued_bytes(8192)
            .max_message_bytes(4)
            .hello_timeout(ms(500))
            .ping_interval(ms(50))
            .suspect_after(ms(100))
            .dead_after(ms(300))
            .backoff(ms(7), ms(8))
            .instance(9)
            .network_thread(false)
            .client()
            .build();
        let batching =
            Batching::default().with_max_wait(ms(1)).and_then(|batching| batching.with_max_batch_messages(2));
        let batching = batching.and_then(|batching| batching.with_max_batch_bytes(2048));
        let batching = batching.and_then(|batching| batching.with_compression(Compression::Lz4)).unwrap();
        let set =
            config().with_batching(batching).with_max_queued_bytes(8192).unwrap().with_max_message_bytes(4).unwrap();
        let set = set.with_hello_timeout(ms(500)).unwrap().with_liveness(ms(50), ms(100), ms(300)).unwrap();
        let set = set.with_backoff(ms(7), ms(8)).unwrap().with_instance(9).with_network_thread(false).as_client();
        assert_eq!(built, Ok(set));
    }

    #[test]
    fn a_builder_names_the_first_setting_that_is_wrong() {
        let ms = Duration::from_millis;
        let rows = [
            (EndpointConfig::builder().max_wait(ms(1001)), "max_wait = 1.001s: allowed is 0ns to 1s"),
            (EndpointConfig::builder().max_batch_bytes(1), "max_batch_bytes = 1: allowed is 1024 to 1048576"),
            (EndpointConfig::builder().hello_timeout(ms(1)), "hello_timeout = 1ms: allowed is 50ms to 60s"),
            // The default of `suspect_after` is too long for this `dead_after`.
            (EndpointConfig::builder().dead_after(ms(300)), "suspect_after = 400ms: allowed is 10ms to 200ms"),
            (
                EndpointConfig::builder().max_message_bytes(0).max_queued_bytes(0),
                "max_queued_bytes = 0: allowed is 4096 to 67108864",
            ),
        ];
        for (builder, expected) in rows {
            assert_eq!(builder.build().unwrap_err().to_string(), expected);
        }
        let rising = EndpointConfig::builder().suspect_after(ms(5_000)).dead_after(ms(9_000)).ping_interval(ms(900));
        assert!(
            rising.build().is_ok(),
            "the settings are valid together, although each was out of range when it was set"
        );
    }
}
