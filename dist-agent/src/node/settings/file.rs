//! Reads the settings file of `--config FILE`.
//!
//! The file's settings are converted to flags, and inserted before the user's own flags. A setting is skipped if the
//! command line or an environment variable already has a value for it.
//!
//! Because all settings go through clap, their names, defaults and checks are defined only once.

use std::any::TypeId;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory as _, FromArgMatches as _, Id};
use dist_agent_auth::toml_file::wrong_toml;
use dist_agent_core::node_support::text_file::{self, FileError, line_of};
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use super::{CommandLine, secrets};

/// The command whose flags may be in a file.
const NODE: &str = "node";
/// The flag that names the settings file. It is not allowed inside that file.
const CONFIG: &str = "config";

/// Parses the program's arguments, the environment, and the settings file if one is given.
pub(super) fn read(mut arguments: Vec<OsString>) -> Result<CommandLine, clap::Error> {
    let command = without_empty_variables(secrets::hide_in_help(CommandLine::command()));
    // This first pass only finds out which settings are given as flags or variables. They are validated below, together
    // with the file's settings.
    let first_pass = command.clone().ignore_errors(true).try_get_matches_from(&arguments)?;
    let Some((NODE, given)) = first_pass.subcommand() else { return parse(command, arguments) };
    let mut command = command.mut_subcommand(NODE, |node| node.mut_args(|arg| ignore_disabled_switch(arg, given)));
    let Some(path) = given.get_one::<PathBuf>(CONFIG) else { return parse(command, arguments) };
    let flags = command.find_subcommand(NODE).map(settable).unwrap_or_default();
    let mut settings = match settings(path, &flags) {
        Ok(settings) => settings,
        Err(error) => return Err(command.error(ErrorKind::InvalidValue, error)),
    };
    settings.retain(|setting| !is_given(given, &setting.id));
    // Insert the file's flags after the subcommand `node`. When searching for that subcommand, skip the first argument,
    // because the program itself may be named `node`.
    let index = arguments.iter().skip(1).position(|argument| argument == NODE).map_or(arguments.len(), |at| at + 2);
    arguments.splice(index..index, settings.iter().flat_map(|setting| setting.arguments.iter().cloned()));
    parse(command, arguments).map_err(|error| with_file_lines(error, path, &settings))
}

fn parse(command: Command, arguments: Vec<OsString>) -> Result<CommandLine, clap::Error> {
    let matches = command.clone().try_get_matches_from(arguments)?;
    CommandLine::from_arg_matches(&matches).map_err(|error| error.with_cmd(&command))
}

fn is_given(given: &ArgMatches, id: &Id) -> bool {
    matches!(given.value_source(id.as_str()), Some(ValueSource::CommandLine | ValueSource::EnvVariable))
}

/// Makes clap ignore empty or blank environment variables, for all flags of all commands. Compose files and systemd
/// units pass empty variables for settings that are not set.
fn without_empty_variables(command: Command) -> Command {
    let is_empty = |arg: &Arg| {
        let value = arg.get_env().and_then(std::env::var_os);
        value.is_some_and(|value| value.as_encoded_bytes().trim_ascii().is_empty())
    };
    command
        .mut_args(|arg| if is_empty(&arg) { arg.env(None::<&'static str>) } else { arg })
        .mut_subcommands(without_empty_variables)
}

/// If an environment variable sets the switch (boolean flag) `arg` to false, makes clap ignore that variable. Without
/// this, clap would treat the switch as given: it could conflict with another flag, or make a required flag optional.
fn ignore_disabled_switch(arg: Arg, given: &ArgMatches) -> Arg {
    let id = arg.get_id().as_str();
    let is_switch = matches!(arg.get_action(), ArgAction::SetTrue);
    let is_by_environment = given.value_source(id) == Some(ValueSource::EnvVariable);
    let is_off = is_switch && is_by_environment && matches!(given.try_get_one::<bool>(id), Ok(Some(false)));
    if is_off { arg.env(None::<&'static str>) } else { arg }
}

/// The flags that may be in a file.
fn settable(node: &Command) -> Vec<&Arg> {
    node.get_arguments().filter(|arg| arg.get_long().is_some_and(|name| name != CONFIG)).collect()
}

/// One setting of a file.
struct Setting {
    id: Id,
    /// The name of the flag, such as `--listen`.
    flag: String,
    line: usize,
    /// The command-line arguments for the setting: one per item of a list, and none for a switch that is off.
    arguments: Vec<OsString>,
}

fn settings(path: &Path, flags: &[&Arg]) -> Result<Vec<Setting>, FileError> {
    let text = text_file::read(path)?;
    let table = DeTable::parse(&text).map_err(|error| wrong_toml(path, &text, &error))?;
    let read = |(name, value): (&Spanned<DeString<'_>>, &Spanned<DeValue<'_>>)| {
        let at = name.span().start;
        let name: &str = name.get_ref();
        let wrong = |reason| FileError::at(path, &text, at, reason);
        let arg = flags.iter().find(|arg| arg.get_long() == Some(name)).ok_or_else(|| {
            let names: Vec<&str> =
                flags.iter().filter(|arg| !arg.is_hide_set()).filter_map(|arg| arg.get_long()).collect();
            wrong(format!("there is no setting {name:?}; allowed are {}", names.join(", ")))
        })?;
        let flag = format!("--{name}");
        let arguments = arguments(arg, &flag, value.get_ref())
            .map_err(|allowed| wrong(format!("{name} has type {}; expected {allowed}", value.get_ref().type_str())))?;
        Ok(Setting { id: arg.get_id().clone(), flag, line: line_of(&text, at), arguments })
    };
    table.get_ref().iter().map(read).collect()
}

/// Converts a TOML value to command-line arguments. The error describes which values are allowed.
fn arguments(arg: &Arg, flag: &str, value: &DeValue<'_>) -> Result<Vec<OsString>, &'static str> {
    match (arg.get_action(), value) {
        (ArgAction::SetTrue, DeValue::Boolean(is_on)) => Ok(is_on.then(|| flag.into()).into_iter().collect()),
        (ArgAction::SetTrue, _) => Err("true or false"),
        (ArgAction::Append, DeValue::Array(items)) => {
            let texts = items.iter().map(|item| text(arg, item.get_ref()).ok_or(LIST));
            texts.map(|text| Ok(format!("{flag}={}", text?).into())).collect()
        }
        (ArgAction::Append, _) => Err(LIST),
        (_, value) => match text(arg, value) {
            Some(text) => Ok(vec![format!("{flag}={text}").into()]),
            None if takes_number(arg) => Err("a whole number, without quotes"),
            None if takes_size(arg) => Err("a size in quotes, such as \"4GiB\""),
            None => Err("text in quotes"),
        },
    }
}

const LIST: &str = "a list of texts, as [\"…\", \"…\"]";

fn text(arg: &Arg, value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) if !takes_number(arg) => Some(text.to_string()),
        // Saturate: a number that overflows `i128` is out of range for every flag anyway.
        DeValue::Integer(number) if takes_number(arg) => {
            Some(i128::from_str_radix(number.as_str(), number.radix()).unwrap_or(i128::MAX).to_string())
        }
        _ => None,
    }
}

/// Whether the flag's value is written as a plain number. A size is parsed into a number, too, but has a unit.
fn takes_number(arg: &Arg) -> bool {
    let taken = arg.get_value_parser().type_id();
    !takes_size(arg)
        && [TypeId::of::<u32>(), TypeId::of::<u64>(), TypeId::of::<usize>()].iter().any(|number| taken == *number)
}

fn takes_size(arg: &Arg) -> bool {
    arg.get_value_names().is_some_and(|names| names == ["SIZE"])
}

/// If `error` mentions flags that came from the settings file, adds the line numbers of those settings to the error.
fn with_file_lines(mut error: clap::Error, path: &Path, settings: &[Setting]) -> clap::Error {
    let named = |kind| match error.get(kind) {
        Some(ContextValue::String(flag)) => vec![flag.clone()],
        Some(ContextValue::Strings(flags)) => flags.clone(),
        _ => Vec::new(),
    };
    let named: Vec<String> = [ContextKind::InvalidArg, ContextKind::PriorArg].into_iter().flat_map(named).collect();
    // clap shows a flag with its value name: "--listen <ADDR>".
    let is_named = |flag: &str| named.iter().any(|shown| shown.split(' ').next() == Some(flag));
    let path = path.display();
    let from_file = settings.iter().filter(|setting| is_named(&setting.flag));
    let mut tips: Vec<String> =
        from_file.map(|Setting { flag, line, .. }| format!("{flag} is in {path}, line {line}")).collect();
    // Mention the file, because one of its settings may be the reason why the missing flag is required.
    if tips.is_empty() && error.kind() == ErrorKind::MissingRequiredArgument {
        tips.push(format!("{path} was also read, and does not have the missing setting"));
    }
    if !tips.is_empty() {
        let tips = tips.into_iter().map(Into::into).collect();
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    }
    error
}

#[cfg(test)]
mod tests {
    use super::super::{Command, LogFormat, NodeArgs};
    use super::*;

    /// Parses a settings file together with flags. Environment variables are tested elsewhere, in child processes,
    /// because all tests in this process share one environment.
    fn read(file: &str, flags: &str) -> Result<NodeArgs, String> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node.toml");
        std::fs::write(&path, file).unwrap();
        let line = format!("node node --config {} {flags}", path.display());
        match super::read(line.split_whitespace().map(Into::into).collect()) {
            Ok(CommandLine { command: Command::Node(args) }) => Ok(*args),
            Ok(other) => panic!("{other:?}"),
            Err(error) => {
                assert_eq!(error.exit_code(), 2);
                Err(error.to_string())
            }
        }
    }

    #[test]
    fn every_kind_of_setting_can_be_in_a_file_and_a_flag_wins() {
        let file = "name = \"n1\"\nzone = \"\"\nmemory = true\nseed = [\"127.0.0.1:1\", \"db:2\"]\n\
                    bootstrap-expect = 0x3\ntick-interval = \"2s\"\nlog-format = 'json'\n";
        let args = read(file, "").unwrap();
        assert_eq!((args.name.as_str(), args.zone.as_str(), args.memory), ("n1", "", true));
        assert_eq!((args.others.bootstrap_expect, args.log_format), (Some(3), LogFormat::Json));
        assert_eq!(args.tick_interval.as_secs(), 2);
        assert!(format!("{:?}", args.others).contains("\"db\""));
        let args = read(file, "--name n2 --seed 127.0.0.1:9 --bootstrap-expect=5 --log-format human").unwrap();
        assert_eq!((args.name.as_str(), args.others.bootstrap_expect), ("n2", Some(5)));
        assert_eq!(args.log_format, LogFormat::Human);
        let others = format!("{:?}", args.others);
        assert!(others.contains("127.0.0.1:9") && !others.contains("\"db\""), "{others}");
        assert_eq!(read("", "--name n1 --memory").unwrap().name, "n1");
    }

    #[test]
    fn the_documented_sample_is_valid() {
        let page = testkit::page("docs/reference/settings.md");
        let section = page.split("### The file").nth(1).unwrap();
        let sample = section.split("```toml\n").nth(1).unwrap().split("```").next().unwrap();
        let args = read(sample, "").unwrap();
        assert!(args.others.bootstrap_expect == Some(3) && args.check().is_ok(), "{args:?}");
    }

    /// Returns a flag's default, or otherwise a value of its form. A switch has no value.
    fn sample_value(arg: &Arg) -> Option<String> {
        let (name, form) = (arg.get_long()?, arg.get_value_names().map_or("", |names| names[0].as_str()));
        if !arg.get_action().takes_values() {
            return None;
        }
        if let Some(default) = arg.get_default_values().first().filter(|default| !default.is_empty()) {
            return Some(default.display().to_string());
        }
        let value = match form {
            _ if name == "seed-srv" => "_db._udp.test",
            _ if name == "allowed-origins" => "https://app.test",
            "HOST:PORT" => "127.0.0.1:9",
            "NAME=URL" => "a=http://127.0.0.1:9/",
            "N" | "[NAME=]N" => "3",
            "NAME=N" => "a=3",
            "SIZE" | "[NAME=]SIZE" => "4GiB",
            "TIME" | "[NAME=]TIME" => "5s",
            _ => "word",
        };
        Some(value.to_owned())
    }

    #[test]
    fn each_value_means_the_same_in_the_file_as_in_its_flag() {
        let command = CommandLine::command();
        // `--drill` only explains that it is gone.
        for arg in settable(command.find_subcommand(NODE).unwrap()).into_iter().filter(|arg| arg.get_id() != "_drill") {
            let name = arg.get_long().unwrap();
            let value = sample_value(arg);
            let in_file = match &value {
                None => "true".to_owned(),
                Some(value) if matches!(arg.get_action(), ArgAction::Append) => format!("[{value:?}]"),
                Some(value) if value.parse::<u64>().is_ok() => value.clone(),
                Some(value) => format!("{value:?}"),
            };
            let required = match name {
                "name" => "--memory",
                "memory" | "data-dir" => "--name n1",
                "bootstrap-expect" => "--name n1 --memory --seed 127.0.0.1:1",
                "bootstrap-node" => "--name n1 --memory --seed 127.0.0.1:1 --bootstrap-expect 1",
                _ => "--name n1 --memory",
            };
            let by_file = read(&format!("{name} = {in_file}"), required);
            let by_flag = read("", &format!("{required} --{name} {}", value.unwrap_or_default()));
            let [by_file, by_flag] = [by_file, by_flag].map(|args| NodeArgs { config: None, ..args.expect(name) });
            assert_eq!(format!("{by_file:?}"), format!("{by_flag:?}"), "{name}");
        }
        assert_eq!(read("max-data = '4GiB'", "--name n1 --memory").unwrap().max_data, Some(4 << 30));
        assert_eq!(read("max-memory = '1MiB'", "--name n1 --memory").unwrap().max_memory(), 1 << 20);
    }

    #[test]
    fn settings_in_a_file_exclude_and_require_each_other_like_flags() {
        let name = "name = \"n1\"\n";
        assert!(read(&format!("{name}memory = false"), "").unwrap_err().contains("--data-dir"));
        assert!(read(&format!("{name}memory = false\ndata-dir = \"d\""), "").unwrap().data_dir.is_some());
        assert!(read(&format!("{name}memory = true\n"), "--memory").unwrap().memory);
        let error = read(&format!("{name}memory = true"), "--data-dir d").unwrap_err();
        assert!(error.contains("--data-dir") && error.contains("node.toml, line 2"), "{error}");
        let error = read(&format!("{name}\nmemory = true\ndata-dir = \"d\""), "").unwrap_err();
        assert!(error.contains("node.toml, line 3") && error.contains("node.toml, line 4"), "{error}");
        let error = read(&format!("{name}memory = true\nbootstrap-expect = 3"), "").unwrap_err();
        assert!(error.contains("--seed") && error.contains("node.toml"), "{error}");
        assert!(read("memory = true", "").unwrap_err().contains("--name"));
    }

    #[test]
    fn errors_of_a_file_name_the_line_and_the_allowed_values() {
        let table = [
            ("lisen = \"127.0.0.1:1\"", "listen"),
            ("config = \"other\"", "allowed are name"),
            ("help = true", "allowed are name"),
            ("[node]\nname = \"n1\"", "allowed are name"),
            ("listen = \"nowhere\"", "there is no port"),
            ("listen = 7101", "text in quotes"),
            ("max-data = 4294967296", "such as \"4GiB\""),
            ("memory = \"yes\"", "true or false"),
            ("seed = \"127.0.0.1:1\"", "a list of texts"),
            ("seed = [1]", "a list of texts"),
            ("seed = [\"db\"]", "db"),
            ("bootstrap-expect = \"3\"", "a whole number"),
            ("bootstrap-expect = 65", "1..=64"),
            ("bootstrap-expect = -1", "1..=64"),
            ("log-format = \"xml\"", "human, json"),
            ("zone = ", "line 2"),
            ("zone = \"a\"\nzone = \"b\"", "duplicate"),
        ];
        for (wrong, allowed) in table {
            let error = read(&format!("name = \"n1\"\n{wrong}"), "").unwrap_err();
            assert!(error.contains("node.toml, line ") && error.contains(allowed), "{wrong}: {error}");
        }
        assert!(read("", "--config nowhere.toml").unwrap_err().contains("--config"));
    }
}
