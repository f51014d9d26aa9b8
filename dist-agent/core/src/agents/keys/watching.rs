//! [`KeysWatch`]: follows the changes of all keys with a prefix.

use futures_util::FutureExt as _;
use raft_kv::PrefixWatchError;
use raft_kv::request::{KeyChange, PrefixWatch};

use super::{Keys, KeysError};
use crate::blob::Blob;
use crate::id::MAX_KEY_BYTES;

/// Watches the keys with a prefix: see [`Keys::watch_prefix`]. Drop it to end the watch.
#[derive(Debug)]
pub struct KeysWatch(PrefixWatch<Blob>);

impl Keys {
    /// Watches the keys that begin with `prefix`. [`KeysWatch::next`] first returns each existing key, then
    /// [`KeyChange::Ready`], and then each change.
    pub fn watch_prefix<'a>(&'a self, prefix: &'a str) -> impl Future<Output = Result<KeysWatch, KeysError>> + Send {
        async move {
            if prefix.len() > MAX_KEY_BYTES {
                let bytes = prefix.len();
                let reason =
                    format!("a prefix of {bytes} bytes was given, but a key has at most {MAX_KEY_BYTES} bytes");
                return Err(KeysError::Invalid(reason));
            }
            self.keyspace.find().timeout(self.timeout).await?;
            Ok(KeysWatch(self.keyspace.watch_prefix(prefix)))
        }
        .boxed()
    }
}

impl KeysWatch {
    /// Waits for the next event. If a key changes several times in quick succession, you may see only its last state.
    /// The events of one key are in order, but those of different keys are not. The method is cancel safe.
    ///
    /// If a shard does not answer for 10 to 40 s, the error is [`KeysError::Keyspace`]. You can then call this method
    /// again, and no change is lost. The watch ends if the keyspace is deleted.
    #[allow(clippy::should_implement_trait, reason = "the method is async")]
    pub fn next(&mut self) -> impl Future<Output = Result<KeyChange, KeysError>> + Send {
        self.0.next().map(|next| {
            next.map_err(|error| match error {
                PrefixWatchError::Keyspace(error) => KeysError::Keyspace(error),
                too_many => KeysError::TooManyKeys(too_many.to_string()),
            })
        })
    }
}
