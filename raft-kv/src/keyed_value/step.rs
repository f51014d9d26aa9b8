//! The commands of a transaction, and the condition that a command may have.

/// The maximum number of steps in a transaction.
pub const MAX_STEPS: usize = 128;

/// A command of a transaction: see [`step`].
#[derive(Debug, Clone)]
pub struct AtomicStep<C> {
    /// The key.
    pub key: String,
    pub(crate) precondition: Precondition,
    /// The command.
    pub command: C,
}

/// Returns a step for [`Keyspace::atomically`](crate::Keyspace::atomically): a command on a key.
pub fn step<C>(key: &str, command: C) -> AtomicStep<C> {
    AtomicStep { key: key.to_owned(), precondition: Precondition::None, command }
}

impl<C> AtomicStep<C> {
    /// Fails the transaction unless the key meets the precondition before the transaction.
    #[must_use]
    pub fn require(self, precondition: Precondition) -> Self {
        Self { precondition, ..self }
    }
}

rafted_value::messages! {
    /// A precondition for a command on a key.
    #[derive(Copy, Eq, Default)]
    pub enum Precondition {
        /// There is no precondition.
        #[default]
        None,
        /// The key has a value.
        Present,
        /// The key has no value.
        Absent,
        /// The key has a value with this version.
        VersionIs(u64),
    }
}

impl Precondition {
    /// Whether the precondition holds for a key with this version.
    pub fn holds(self, version: Option<u64>) -> bool {
        match self {
            Self::None => true,
            Self::Present => version.is_some(),
            Self::Absent => version.is_none(),
            Self::VersionIs(expected) => version == Some(expected),
        }
    }
}
