//! The name of this program, for messages that show a command to type.

use std::env::{args_os, consts::EXE_SUFFIX};
use std::path::Path;
use std::sync::LazyLock;

/// Returns the name under which the program was started, without its directory. Users can build their own program with
/// this library. Such a program has the same subcommands as `dist-agent`, but a different name.
pub fn own_name() -> &'static str {
    static NAME: LazyLock<String> = LazyLock::new(|| {
        let path = args_os().next().unwrap_or_default();
        let name = Path::new(&path).file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let name = name.strip_suffix(EXE_SUFFIX).unwrap_or(name);
        if name.is_empty() { "dist-agent".to_owned() } else { name.to_owned() }
    });
    &NAME
}
