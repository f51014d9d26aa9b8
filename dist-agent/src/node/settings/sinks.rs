//! The settings of sinks, which pass the outgoing messages (*effects*) of agents to other systems.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::TypedValueParser;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Args, Command};
use dist_agent_api::duration::duration;
use dist_agent_api::{Location, size};
use dist_agent_core::config::{AgentsConfig, ConfigError, MAX_BATCH_ITEMS};
use dist_agent_core::id::check_name;

use super::sink_url::SinkUrl;

/// The flags for sinks. Each flag may be repeated, and each of its values is a comma-separated list.
#[derive(Debug, Clone, Args)]
pub(crate) struct SinkArgs {
    /// An HTTP sink: each effect for the sink NAME is sent to URL as a POST. May be repeated. Give all nodes the same
    /// sinks
    #[arg(long = "sink", env = "DIST_AGENT_SINK", value_name = "NAME=URL", value_parser = HiddenValue)]
    urls: Vec<Vec<(String, SinkUrl)>>,
    /// How long one call of the sink NAME may take before it is cancelled and retried: 100ms to 1h. Without NAME, the
    /// time applies to all other sinks. May be repeated. The default is 30s for an HTTP sink, and 10m for a task
    #[arg(long, env = "DIST_AGENT_SINK_PATIENCE", value_name = "[NAME=]TIME", value_parser = patiences)]
    sink_patience: Vec<PerSink<Duration>>,
    /// How many calls of the sink NAME this node makes at the same time: 1 to 4,096. Without NAME, the number applies
    /// to each other sink. May be repeated. The default is 256, or 4,096 for a task
    #[arg(long, env = "DIST_AGENT_SINK_CONCURRENCY", value_name = "[NAME=]N", value_parser = concurrencies)]
    sink_concurrency: Vec<PerSink<u32>>,
    /// Sends the effects for the HTTP sink NAME as JSON arrays of up to N items: 1 to 1,000. May be repeated. By
    /// default, each effect has its own request
    #[arg(long, env = "DIST_AGENT_SINK_BATCH", value_name = "NAME=N", value_parser = batches)]
    sink_batch: Vec<PerSink<usize>>,
    /// How much data of one agent may wait for the sink NAME. Without NAME, the size applies to each other sink. May be
    /// repeated. The default is 1GiB
    #[arg(long, env = "DIST_AGENT_SINK_BACKLOG", value_name = "[NAME=]SIZE", value_parser = backlogs)]
    sink_backlog: Vec<PerSink<u64>>,
    /// How long a stopping node waits for its running calls of sinks, so that they are not repeated: 0s to 1h. The
    /// default is 10s, or 30s with --app
    #[arg(long, env = "DIST_AGENT_SINK_STOP_TIMEOUT", value_name = "TIME", value_parser = duration)]
    sink_stop_timeout: Option<Duration>,
    /// A PEM file with certificate authorities that HTTPS sinks may use, in addition to the public ones
    #[arg(long, env = "DIST_AGENT_SINK_CA", value_name = "FILE")]
    pub(crate) sink_ca: Option<PathBuf>,
    /// A TOML file with a section for each HTTP sink that needs options: headers, signing-secrets,
    /// final-statuses, done-statuses, commands or open-to-clients. The file is reloaded when it changes
    #[arg(long, env = "DIST_AGENT_SINK_OPTIONS", value_name = "FILE")]
    pub(crate) sink_options: Option<PathBuf>,
}

/// Pairs of a sink's name and the setting's value for that sink. A value without a name is the default for all other
/// sinks.
type PerSink<T> = Vec<(Option<String>, T)>;

impl SinkArgs {
    /// The HTTP sinks, each with its name.
    pub(crate) fn urls(&self) -> impl Iterator<Item = &(String, SinkUrl)> {
        self.urls.iter().flatten()
    }

    /// The maximum number of items in a batch, or `None` if this HTTP sink gets single effects.
    pub(crate) fn batch_items(&self, sink: &str) -> Option<usize> {
        self.sink_batch.iter().flatten().find(|(name, _)| name.as_deref() == Some(sink)).map(|(_, items)| *items)
    }

    /// Checks the names in the flags. `in_program` has the names of the sinks that are written in Rust.
    pub(crate) fn check(&self, in_program: &[&str]) -> Result<(), String> {
        let mut known: BTreeSet<&str> = in_program.iter().copied().collect();
        for (name, _) in self.urls() {
            if in_program.contains(&name.as_str()) {
                return Err(format!("--sink: this program has its own sink {name:?}: remove that sink or this flag"));
            }
            if !known.insert(name) {
                return Err(format!("--sink: the sink {name:?} is given twice: give each sink one URL"));
            }
        }
        if let Some(name) = in_program.iter().find(|name| self.batch_items(name).is_some()) {
            return Err(format!(
                "--sink-batch: {name:?} is a sink of this program, and the flag is only for HTTP sinks: remove it, \
                 and add the sink with `sink_batch_fn`"
            ));
        }
        check_names("--sink-batch", &self.sink_batch, &known)?;
        check_names("--sink-backlog", &self.sink_backlog, &known)?;
        check_names("--sink-patience", &self.sink_patience, &known)?;
        check_names("--sink-concurrency", &self.sink_concurrency, &known)
    }

    /// Adds these settings to `config`.
    pub(super) fn apply_to(&self, mut config: AgentsConfig) -> Result<AgentsConfig, ConfigError> {
        for (name, patience) in self.sink_patience.iter().flatten() {
            config = config.with_sink_patience(name.as_deref(), *patience)?;
        }
        for (name, calls) in self.sink_concurrency.iter().flatten() {
            config = config.with_sink_concurrency(name.as_deref(), *calls)?;
        }
        for (name, bytes) in self.sink_backlog.iter().flatten() {
            config = config.with_sink_backlog_bytes(name.as_deref(), *bytes)?;
        }
        match self.sink_stop_timeout {
            Some(timeout) => config.with_sink_stop_timeout(timeout),
            None => Ok(config),
        }
    }
}

fn check_names<T>(flag: &str, values: &[PerSink<T>], known: &BTreeSet<&str>) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    for name in values.iter().flatten().map(|(name, _)| name.as_deref()) {
        match name {
            Some(name) if !known.contains(name) => {
                let known =
                    if known.is_empty() { "no sinks".to_owned() } else { format!("only {:?}", Vec::from_iter(known)) };
                return Err(format!(
                    "{flag}: there is no sink {name:?}, and this node has {known}: correct the name, or add \
                     --sink {name}=URL"
                ));
            }
            _ if seen.insert(name) => {}
            Some(name) => return Err(format!("{flag}: the sink {name:?} is given twice: give it one value")),
            None => return Err(format!("{flag}: two values have no name: write NAME= before one of them")),
        }
    }
    Ok(())
}

/// Parses the value of `--sink`. Its errors hide the whole value, which may be too malformed to look like a URL.
#[derive(Clone)]
struct HiddenValue;

impl TypedValueParser for HiddenValue {
    type Value = Vec<(String, SinkUrl)>;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<Self::Value, clap::Error> {
        urls.parse_ref(command, arg, value).map_err(|mut error| {
            error.insert(ContextKind::InvalidValue, ContextValue::String(Location::HIDDEN.to_owned()));
            error
        })
    }
}

fn urls(given: &str) -> Result<Vec<(String, SinkUrl)>, String> {
    // A URL may contain commas. So a comma separates two sinks only if `NAME=SCHEME://` follows it.
    let begins_sink = |text: &str| named(text).is_some_and(|(_, url)| url.contains("://"));
    let mut sinks: Vec<String> = Vec::new();
    for piece in given.trim().trim_matches(',').split(',') {
        match sinks.last_mut() {
            Some(last) if !begins_sink(piece) => last.extend([",", piece]),
            _ => sinks.push(piece.to_owned()),
        }
    }
    let parse = |sink: &String| {
        let (name, url) = named(sink).ok_or(
            "write NAME=URL, such as billing=http://127.0.0.1:9000/hook; a name has 1 to 128 characters from \
             A-Z a-z 0-9 _ . -",
        )?;
        let url = SinkUrl::parse(url).map_err(|fault| format!("the URL of the sink {name:?} {fault}"))?;
        Ok((name.to_owned(), url))
    };
    sinks.iter().map(parse).collect()
}

/// Splits `NAME=VALUE`. Returns `None` if the text does not begin with a valid name and `=`.
fn named(text: &str) -> Option<(&str, &str)> {
    let (name, value) = text.split_once('=')?;
    check_name("sink", name.trim()).is_ok().then(|| (name.trim(), value.trim()))
}

fn patiences(given: &str) -> Result<PerSink<Duration>, String> {
    per_sink(given, |time| {
        let patience = duration(time)?;
        AgentsConfig::default().with_sink_patience(None, patience).map(|_| patience).map_err(|error| error.to_string())
    })
}

fn concurrencies(given: &str) -> Result<PerSink<u32>, String> {
    per_sink(given, |number| {
        let calls = number.parse().map_err(|_| format!("{number:?} is not a number of calls, such as 16"))?;
        AgentsConfig::default().with_sink_concurrency(None, calls).map(|_| calls).map_err(|error| error.to_string())
    })
}

fn batches(given: &str) -> Result<PerSink<usize>, String> {
    let batches = per_sink(given, |number| {
        let items = number.parse::<usize>().ok().filter(|items| (1..=MAX_BATCH_ITEMS).contains(items));
        items.ok_or_else(|| format!("{number:?} is not a number of items from 1 to {MAX_BATCH_ITEMS}"))
    })?;
    // There is no value for all sinks, because each receiver must be written for batches.
    if batches.iter().any(|(name, _)| name.is_none()) {
        return Err("name the sink that accepts batches, as in analytics=500".to_owned());
    }
    Ok(batches)
}

fn backlogs(given: &str) -> Result<PerSink<u64>, String> {
    per_sink(given, |text| {
        let bytes = size(text)?;
        AgentsConfig::default().with_sink_backlog_bytes(None, bytes).map(|_| bytes).map_err(|error| error.to_string())
    })
}

fn per_sink<T>(given: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<PerSink<T>, String> {
    let one = |item: &str| match item.split_once('=') {
        Some((name, value)) => {
            check_name("sink", name.trim()).map_err(|error| error.to_string())?;
            Ok((Some(name.trim().to_owned()), parse(value.trim())?))
        }
        None => Ok((None, parse(item)?)),
    };
    given.split(',').map(str::trim).filter(|item| !item.is_empty()).map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comma_separates_sinks_only_before_a_name_and_a_url() {
        let sinks = urls(" a = http://u:1,2@h/x?ids=1,2,k=v, b=https://i,").unwrap();
        let parts = |(name, url): &(String, SinkUrl)| format!("{name} {}", url.uri);
        let parsed: Vec<_> = sinks.iter().map(parts).collect();
        assert_eq!(parsed, ["a http://h/x?ids=1,2,k=v", "b https://i/"]);
        assert!(urls("a=http://h/,b=htp://i").unwrap_err().contains(r#""b" does not begin with http://"#));
    }

    #[test]
    fn a_value_is_for_one_sink_or_for_all_others() {
        assert_eq!(concurrencies("8, model = 2,"), Ok(vec![(None, 8), (Some("model".to_owned()), 2)]));
    }

    #[test]
    fn a_sink_of_the_program_can_be_configured_but_not_replaced() {
        let check = |sinks: &str| {
            let (urls, sink_patience) = (vec![urls(sinks).unwrap()], vec![patiences("mail=1m").unwrap()]);
            SinkArgs {
                urls,
                sink_patience,
                sink_concurrency: Vec::new(),
                sink_batch: Vec::new(),
                sink_backlog: Vec::new(),
                sink_stop_timeout: None,
                sink_ca: None,
                sink_options: None,
            }
            .check(&["mail"])
        };
        assert_eq!(check("billing=http://h"), Ok(()));
        assert!(check("mail=http://h").unwrap_err().contains(r#"has its own sink "mail""#));
    }
}
