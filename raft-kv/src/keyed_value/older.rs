//! The older stored formats (*forms*) of a value. The program keeps a type for each of them, so that it can read the
//! data of its earlier versions.

use rafted_value::Wire;

use super::KeyedValue;

/// Describes how a [`KeyedValue`] and its commands were stored at an earlier [`KeyedValue::VERSION`], and converts
/// between that format and the current one.
///
/// [`KeyedValue::older`] selects the `OlderForm` type for each version. During an upgrade, the log contains commands in
/// the old format. Replicas with the old program run such a command as it is. Replicas with the new program first
/// convert the command with this type (see `Value::VERSION` in rafted-value). Both kinds of replicas must get the same
/// result. So a converted command must have the same effect and the same reply as the original command has in the old
/// program.
///
/// [`KeyedValue::deadline`], [`KeyedValue::timeout`] and [`Outcome::ran`](super::Outcome::ran) must also give the same
/// results in both programs. If you need different behaviour during the upgrade, add a new command.
#[allow(unused_variables, reason = "the defaults ignore their arguments")]
pub trait OlderForm<K: KeyedValue>: Wire + Clone {
    /// The old format of the commands.
    type Command: Wire;

    /// Converts the value to the current format.
    fn upgrade(self) -> K;

    /// Whether [`OlderForm::downgrade`] can convert values back to the old format. It need not support values that only
    /// the new program's commands can produce.
    ///
    /// During an upgrade, the nodes must be able to roll back to the older program. If this constant is `true`, they
    /// write snapshots in the old format, which that program can read. If it is `false`, they write no snapshots, and
    /// keep their whole log until the log reaches a size limit. Splits and merges of shards then also have to wait
    /// until the upgrade can no longer be rolled back.
    const IS_WRITTEN: bool = false;

    /// Converts a value back to this format. Implement this if you set [`OlderForm::IS_WRITTEN`]. If this returns
    /// `None`, the shard does not compact its log, as if [`OlderForm::IS_WRITTEN`] was false. To avoid that, convert
    /// every value that old commands can produce.
    fn downgrade(value: &K) -> Option<Self> {
        None
    }

    /// Converts a command to the current format.
    fn upgrade_command(command: Self::Command) -> K::Command;

    /// Converts a command for nodes that still run the older program. If this returns `None`, as it does by default,
    /// the command is refused until all nodes are upgraded.
    fn downgrade_command(command: &K::Command) -> Option<Self::Command> {
        None
    }
}

/// The argument of [`KeyedValue::older`]. Your implementation of `older` must call one of these methods and return its
/// result.
pub trait OlderForms<K: KeyedValue> {
    /// The result of [`KeyedValue::older`].
    type Found;

    /// Selects `O` as the type that the value had at the requested version.
    fn form<O: OlderForm<K>>(self) -> Self::Found;

    /// Reports that this program does not support the requested version.
    fn unknown(self) -> Self::Found;
}
