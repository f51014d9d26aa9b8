//! The former names of renamed items, so that programs that use these names continue to compile.

use crate::error::TellError;
use crate::state_store::{MemoryStateStore, StateStoreFuture};
use crate::worker::core::WorkerContext;
use crate::worker::inbox::Received;

// Enums and traits keep their former names through re-exports, because a type alias cannot replace them everywhere. The
// compiler gives no deprecation warning for a re-export.
#[cfg(feature = "fleet")]
#[doc(hidden)]
pub use crate::registry::MovableWorker as Travels;
#[doc(hidden)]
pub use crate::state_store::{StateStore as Vault, StateStoreError as VaultError};
#[doc(hidden)]
pub use crate::stop_reason::StopReason as Ending;

/// Former name of [`Received`].
#[deprecated(note = "use `Received`")]
pub type Letter<W> = Received<W>;

/// Former name of [`MemoryStateStore`].
#[deprecated(note = "use `MemoryStateStore`")]
pub type MemoryVault = MemoryStateStore;

/// Former name of [`StateStoreFuture`].
#[deprecated(note = "use `StateStoreFuture`")]
pub type VaultFuture<'a, T> = StateStoreFuture<'a, T>;

/// Former name of [`TellError`].
#[deprecated(note = "use `TellError`")]
pub type NotTold<M> = TellError<M>;

/// Former name of [`WorkerContext`].
#[deprecated(note = "use `WorkerContext`")]
pub type Me<W> = WorkerContext<W>;

#[cfg(feature = "fleet")]
impl<W: Travels> crate::registry::RegistryBuilder<W> {
    /// Former name of [`Self::state_store`].
    #[deprecated(note = "use `state_store`")]
    #[doc(hidden)]
    pub fn vault(self, store: std::sync::Arc<dyn Vault>) -> Self {
        self.state_store(store)
    }
}
