//! The value types that a program has registered. `registry` finds a type by its name. `shard_groups` sends requests to
//! the shards of a type. `led_shard` gives access to the shards that this node leads. `hook` calls the user's code
//! after commands and timeouts, and `hold` can delay these calls and the timeouts.
//!
//! The trait that a value type implements is in `keyed_value.rs`.

pub(crate) mod registry;
pub(crate) mod shard_groups;
pub(crate) mod saved_pages;
pub(crate) mod hook;
pub(crate) mod led_shard;
pub(crate) mod hold;
