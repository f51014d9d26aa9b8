//! Atomic integers that may pause before each use.

use std::ops::Deref;
use std::sync::atomic::{self, Ordering};

use super::pauses::pause;

macro_rules! atomics {
    ($($name:ident($value:ty)),*) => {$(
        /// An atomic value that may pause before each use.
        #[derive(Debug, Default)]
        pub struct $name(atomic::$name);

        impl $name {
            /// Creates the value.
            pub const fn new(value: $value) -> Self {
                Self(atomic::$name::new(value))
            }

            /// Reads the value, and may pause both before and after the read. During the second pause, another thread
            /// can change the value, so that the caller acts on an outdated one.
            #[track_caller]
            pub fn load(&self, order: Ordering) -> $value {
                let value = self.deref().load(order);
                pause();
                value
            }
        }

        impl Deref for $name {
            type Target = atomic::$name;

            #[track_caller]
            fn deref(&self) -> &atomic::$name {
                pause();
                &self.0
            }
        }

        impl From<$value> for $name {
            fn from(value: $value) -> Self {
                Self::new(value)
            }
        }
    )*};
}

atomics!(AtomicBool(bool), AtomicU32(u32), AtomicU64(u64), AtomicUsize(usize));
