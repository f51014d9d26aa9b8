//! The subcommands `wal` and `recover-cluster`, which work on the files of a stopped node. Their flags are in
//! `settings.rs`.

pub(crate) mod recover_cluster;
pub(crate) mod wal;
