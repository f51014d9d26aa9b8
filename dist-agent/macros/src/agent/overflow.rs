//! Finds out whether the crate that is being compiled checks its arithmetic. `cfg(overflow_checks)` is unstable, and a
//! trial at run time would print a panic, or abort. But a macro runs inside the compiler, and can read its arguments.

use proc_macro2::TokenStream;
use quote::quote;

/// Returns the item of `impl Agent` that makes a node reject an agent whose numbers wrap.
pub fn item() -> Option<TokenStream> {
    // The built-in modules check their own numbers, and `cargo install` ignores the profiles of our workspace.
    if std::env::var("CARGO_CRATE_NAME").is_ok_and(|name| name == "dist_agent") {
        return None;
    }
    let arguments = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned());
    // If a command line is too long, cargo passes it in a file.
    let from_file = |argument: &str| std::fs::read_to_string(argument.strip_prefix('@')?).ok();
    let lines = Vec::from_iter(arguments.map(|argument| from_file(&argument).unwrap_or(argument))).join("\n");
    let checks =
        lines.lines().rev().find_map(setting).map_or(quote!(::core::cfg!(debug_assertions)), |is_on| quote!(#is_on));
    Some(quote!(const CHECKS_OVERFLOW: bool = #checks;))
}

/// Returns the value that an argument of the compiler gives to `overflow-checks`.
fn setting(argument: &str) -> Option<bool> {
    let option = argument.trim_start_matches("-C").trim_start_matches("--codegen=").trim().replace('_', "-");
    match option.strip_prefix("overflow-checks")? {
        "" | "=y" | "=yes" | "=on" | "=true" => Some(true),
        "=n" | "=no" | "=off" | "=false" => Some(false),
        _ => None,
    }
}
