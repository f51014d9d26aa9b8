//! Keeps secrets out of the texts that clap writes.

use clap::error::ContextValue;
use clap::{Arg, Command, Error};
use dist_agent_api::{Location, without_secrets};

/// Makes `--help` omit the values of variables. An unset variable stays `[env: NAME=]`, which scripts look for.
pub(super) fn hide_in_help(command: Command) -> Command {
    let hide = |arg: Arg| {
        let is_set = arg.get_env().and_then(std::env::var_os).is_some();
        arg.hide_env_values(is_set)
    };
    command.mut_args(hide).mut_subcommands(hide_in_help)
}

/// Hides the secrets of the words that an error quotes. A URL may be given to any flag, or to none.
pub(super) fn hide_in_error(error: Error) -> Error {
    let words = error.context().filter_map(|(_, value)| match value {
        ContextValue::String(word) => Some(word.as_str()),
        _ => None,
    });
    // A flag's parser may quote one item of a list.
    let locations: Vec<_> = words.flat_map(|word| word.split([',', ' ']).chain([word])).map(Location::new).collect();
    if !locations.iter().any(Location::has_secret) {
        return error;
    }
    let text = without_secrets(&error.to_string(), locations.iter().flat_map(Location::secrets));
    Error::raw(error.kind(), text.trim_start_matches("error: "))
}
