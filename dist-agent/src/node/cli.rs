//! The subcommands `wal`, `salvage` and `recover-cluster`, which work on the files of stopped nodes. Their flags are
//! in `settings.rs`.

pub(crate) mod recover_cluster;
pub(crate) mod salvage;
pub(crate) mod wal;
