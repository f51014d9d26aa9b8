//! The limits on the size of a value whose commands run on the leader.

use crate::value::Value;
use crate::value::decider::MAX_DECIDED_BYTES;
use crate::value::erased_value::AnyValue;
use crate::value::snapshot_pieces::{PieceError, PieceSink, PieceWriter};

/// Health reports a value of this size.
pub(crate) const LARGE_BYTES: usize = 1 << 20;

/// The remedies for a value that is too large to be replicated with each command.
#[doc(hidden)]
pub const LARGE_VALUE_ADVICE: &str = "Spread the data over keys or `Rows` of raft-kv. Or write `const RUNS_ON_LEADER: \
                                      bool = false;` in the type's `impl`, and keep its commands deterministic";

/// Returns the encoded size of a value.
pub(super) fn of<V: Value>(value: &V) -> usize {
    struct Count(usize);

    impl PieceSink for Count {
        fn put(&mut self, piece: &[u8]) -> Result<(), PieceError> {
            self.0 += piece.len();
            Ok(())
        }
    }

    let mut count = Count(0);
    // The next command or snapshot reports the error.
    let _ = value.write_pieces(&mut PieceWriter::new(&mut count));
    count.0
}

/// Fails if no result could hold the value.
pub(crate) fn check(value: &dyn AnyValue) -> Result<(), String> {
    let (bytes, name) = value.largest_content();
    if bytes <= MAX_DECIDED_BYTES {
        return Ok(());
    }
    Err(format!(
        "{name} has {bytes} bytes, but a command that runs on the leader can replicate at most {MAX_DECIDED_BYTES}. \
         The data is untouched. {LARGE_VALUE_ADVICE}"
    ))
}

/// Returns the warning for a large value.
pub(crate) fn warning(value: &dyn AnyValue) -> Option<String> {
    let (bytes, name) = value.largest_content();
    (bytes >= LARGE_BYTES).then(|| {
        format!(
            "{name} has {bytes} bytes. Each command replicates all of them, and fails above {MAX_DECIDED_BYTES}. \
             {LARGE_VALUE_ADVICE}"
        )
    })
}
