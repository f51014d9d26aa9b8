//! Parses the console's commands.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use clap::ValueEnum;

/// The default number of clients of `bench` and `count`.
pub const DEFAULT_CLIENTS: usize = 64;

/// The maximum number of clients of `bench`. Each client is a thread.
pub const MAX_CLIENTS: usize = 1_024;

/// The keyspace that `fill`, `put` and `get` use.
pub const DEMO: &str = "demo";

/// The console's own commands.
pub const NAMES: [&str; 17] = [
    "help", "stat", "fill", "check", "kill", "start", "pause", "resume", "put", "shards", "count", "bench", "add",
    "drain", "remove", "until", "quit",
];

/// The commands that the console passes to `ctl`, the command-line client.
pub const CTL_NAMES: [&str; 41] = [
    "command",
    "load",
    "query",
    "query-all",
    "find",
    "indexes",
    "watch",
    "listen",
    "show",
    "rows",
    "methods",
    "types",
    "dead-letters",
    "effects",
    "end",
    "history",
    "rewind",
    "erase",
    "forget",
    "failures",
    "export",
    "purge",
    "convert",
    "get",
    "delete",
    "watch-keys",
    "keyspace",
    "quota",
    "nodes",
    "balancing",
    "groups",
    "agents",
    "workers",
    "top",
    "wait-safe",
    "upgrade",
    "recover",
    "backup",
    "backups",
    "restore",
    "events",
];

/// The commands that `until` can repeat. They are all read-only.
const READ_ONLY_COMMANDS: [&str; 9] =
    ["query", "get", "agents", "dead-letters", "nodes", "groups", "workers", "quota", "keyspace"];

/// The text that `help` prints.
pub const HELP: &str = "\
Nodes (kill, start, pause and resume also accept `all` as NODE):
  stat                           show a table of all nodes
  kill NODE                      kill the node's process (SIGKILL)
  start NODE                     start a killed node again
  start NODE PROGRAM             restart the node from another executable, and keep using that executable
  pause NODE, resume NODE        suspend the node's process (SIGSTOP), or resume it (SIGCONT)
  add                            add a node to the cluster
  nodes                          show each node's data and load, and the replicas that are moving
  balancing pause|resume         stop moving replicas and leaders to even out the nodes, or go on
  drain NODE                     move all replicas off a node, then remove it from the cluster and stop it
  remove NODE                    remove a killed node; its replicas are rebuilt on the other nodes

Agents:
  methods [MODULE]               list the methods of agents, each with a line to fill in
  command QUOTA MODULE KEY JSON  send a command to an agent, and create QUOTA if it does not exist
                                 example: command default counter a {\"add\":1}
  query QUOTA MODULE KEY JSON    send a query to an agent
                                 example: query default counter a \"get\"
  history show QUOTA MODULE KEY  list the changes of an agent
  rewind QUOTA MODULE --to TIME  plan to undo the changes since a time, such as '2m ago'; --yes undoes them
  count N [NODE]                 add 1 to a new counter N times from 64 clients, and check that it ends at N;
                                 if NODE is given, kill and restart that node meanwhile
  bench SECONDS [CLIENTS]        measure the throughput and latency (p50, p99) of counter commands over HTTP

Keys and shards:
  put KEY VALUE, get KEY         write or read a key in the keyspace `demo`
  fill N                         write the keys k1 to kN in `demo`, through random nodes
  check                          read back all acknowledged keys, and report lost or stale values
  shards                         draw one bar per keyspace; its shards are drawn alternately as # and =
  shards KEYSPACE                draw one bar per shard: # is owned, > is being sent, < is being received
  shards ... --watch SECONDS     keep redrawing the bars, to watch shards split and merge

Commands of `ctl`, with the same arguments (example: quota put acme 5):
  agents, backup, backups, convert, dead-letters, delete, effects, end, erase, events, export, failures, find,
  forget, get, groups, history, indexes, keyspace, listen, load, purge, query-all, quota, recover, restore, rewind,
  rows, show, top, types, upgrade, wait-safe, watch, watch-keys, workers

Console:
  until COMMAND EXPECTED         repeat a command such as `query` or `get` until it prints EXPECTED,
                                 for at most a minute
                                 example: until query default counter a \"get\" 7
  help                           show this list
  quit                           stop all nodes and exit; Ctrl-D or Ctrl-C on an empty line does the same
  Ctrl-C                         interrupt the running command";

/// The extra lines of `help` in a console that supports the command `judge`.
pub const JUDGE_HELP: &str = "
Consistency check:
  judge SECONDS [ERROR]          run concurrent clients on shared registers, counters and keys, and check
                                 that their history is linearizable; to test the check itself, inject an
                                 ERROR: stale-read, lost-write or ran-twice";

/// A parsed console command.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Lists the commands.
    Help,
    /// Shows the nodes.
    Stat,
    /// Writes keys to the demo keyspace.
    Fill {
        /// The number of keys.
        count: u64,
    },
    /// Verifies the keys that the console has written.
    Check,
    /// Kills nodes.
    Kill(NodeSelection),
    /// Starts nodes that are down.
    Start {
        /// The nodes to start.
        which: NodeSelection,
        /// The executable that the nodes run from now on; `None` keeps each node's current executable.
        program: Option<PathBuf>,
    },
    /// Suspends nodes.
    Pause(NodeSelection),
    /// Lets suspended nodes continue.
    Resume(NodeSelection),
    /// Writes one key of the demo keyspace.
    Put {
        /// The key.
        key: String,
        /// Its new value.
        value: String,
    },
    /// The arguments of `ctl`.
    Ctl(Vec<String>),
    /// Repeats a command of `ctl` until it prints a text.
    Until {
        /// The arguments of `ctl`.
        arguments: Vec<String>,
        /// The text that `ctl` must print.
        expected: String,
    },
    /// Draws the shards.
    Shards {
        /// The keyspace whose shards are drawn, each on its own line; `None` draws one line for each keyspace.
        keyspace: Option<String>,
        /// How long to keep redrawing the shards; `None` draws them once.
        watch: Option<Duration>,
    },
    /// Increments a counter, and checks that each increment has run once.
    Count {
        /// The number of increments.
        count: u64,
        /// The node to kill and restart meanwhile.
        victim: Option<String>,
    },
    /// Measures the throughput and the latency of commands to counters.
    Bench {
        /// The length of the benchmark.
        duration: Duration,
        /// The number of concurrent clients.
        clients: usize,
    },
    /// Checks that the history of concurrent clients is linearizable.
    Judge {
        /// How long the clients run.
        duration: Duration,
        /// The error to inject.
        plant: Option<Plant>,
    },
    /// Adds a node.
    Add,
    /// Moves all replicas away from a node.
    Drain {
        /// The node's name.
        node: String,
    },
    /// Removes a node from the cluster.
    Remove {
        /// The node's name.
        node: String,
    },
    /// Ends the session.
    Quit,
}

/// An error that is injected on purpose, to verify that the linearizability check detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Plant {
    /// A read returns a value that had already been overwritten
    StaleRead,
    /// A write is recorded as acknowledged, but is never sent
    LostWrite,
    /// An increment is sent twice, but recorded only once
    RanTwice,
}

impl Command {
    /// Whether the command needs answers from the cluster's Raft groups. This is `false` for `help`, `quit` and the
    /// commands that manage nodes.
    pub fn needs_cluster(&self) -> bool {
        !matches!(
            self,
            Self::Help
                | Self::Kill(_)
                | Self::Start { .. }
                | Self::Pause(_)
                | Self::Resume(_)
                | Self::Add
                | Self::Drain { .. }
                | Self::Remove { .. }
                | Self::Quit
        )
    }
}

/// One node, or all nodes at the same time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeSelection {
    /// The node with this name.
    One(String),
    /// All nodes.
    All,
}

/// Why a line cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// No command has this name.
    #[error("no command is named {name:?}: `help` lists them")]
    Unknown {
        /// The first word of the line.
        name: String,
    },
    /// The arguments do not match the command's usage.
    #[error("invalid arguments in {given:?}; usage: {usage}")]
    Usage {
        /// The command's syntax.
        usage: &'static str,
        /// The line.
        given: String,
    },
}

/// Parses a line; `None` if it is blank or a comment.
pub fn parse(line: &str) -> Result<Option<Command>, ParseError> {
    // Strip a byte-order mark, which some editors put at the start of a file. Also strip the prompt `> `, because the
    // user may have copied the line from the manual.
    let line = line.trim_start_matches('\u{feff}').trim();
    let line = line.strip_prefix("> ").unwrap_or(line);
    let line = strip_comment(line);
    let (name, rest) = first_word(line);
    if name.is_empty() {
        return Ok(None);
    }
    let usage = |usage| ParseError::Usage { usage, given: line.to_owned() };
    let words: Vec<&str> = rest.split_whitespace().collect();
    let plain = |command: Command, text| {
        if words.is_empty() { Ok(command) } else { Err(usage(text)) }
    };
    let one = |text| match words[..] {
        [word] => Ok(word.to_owned()),
        _ => Err(usage(text)),
    };
    let command = match name {
        "help" => Command::Help,
        "stat" | "status" | "nodes" => plain(Command::Stat, "stat")?,
        "check" => plain(Command::Check, "check")?,
        "shards" => shards(&words).ok_or_else(|| usage("shards [KEYSPACE] [--watch SECONDS]"))?,
        "quit" | "exit" => plain(Command::Quit, "quit")?,
        "fill" => {
            let text = "fill N, with N of 1 or more";
            Command::Fill { count: positive(&one(text)?).ok_or_else(|| usage(text))? }
        }
        "kill" => Command::Kill(which(one("kill NODE")?)),
        "start" => start(rest).ok_or_else(|| usage("start NODE [PROGRAM]"))?,
        "pause" => Command::Pause(which(one("pause NODE")?)),
        "resume" => Command::Resume(which(one("resume NODE")?)),
        "put" => match rest.split_once(char::is_whitespace) {
            Some((key, value)) => Command::Put { key: key.into(), value: value.trim().into() },
            None => return Err(usage("put KEY VALUE")),
        },
        "count" => count(&words).ok_or_else(|| usage("count N [NODE], with N of 1 or more"))?,
        "bench" => bench(&words).ok_or_else(|| usage("bench SECONDS [CLIENTS], with 1 to 1024 clients"))?,
        "judge" => judge(&words).ok_or_else(|| usage("judge SECONDS [stale-read | lost-write | ran-twice]"))?,
        "add" => plain(Command::Add, "add")?,
        "drain" => Command::Drain { node: one("drain NODE")? },
        "remove" => Command::Remove { node: one("remove NODE")? },
        "until" => until(rest).ok_or_else(|| usage("until COMMAND EXPECTED, such as until get KEY VALUE"))?,
        _ if CTL_NAMES.contains(&name) => Command::Ctl(ctl(split(line))),
        _ => return Err(ParseError::Unknown { name: name.to_owned() }),
    };
    Ok(Some(command))
}

/// Parses a script. Returns each command with its line number and its text.
pub fn script(text: &str, path: &Path) -> anyhow::Result<Vec<(usize, String, Command)>> {
    let mut commands = Vec::new();
    for (index, line) in split_lines(text).enumerate() {
        let parsed = parse(line).with_context(|| format!("{}:{}", path.display(), index + 1))?;
        if let Some(command) = parsed {
            commands.push((index + 1, line.trim().to_owned(), command));
        }
    }
    Ok(commands)
}

/// Returns valid JSON unchanged, and puts a single word in quotes. Such a word is probably a string such as `"get"`,
/// whose quotes a shell has removed.
pub fn json_or_word(text: &str) -> serde_json::Result<String> {
    let is_letter = |byte: u8| byte.is_ascii_alphabetic() || byte == b'_';
    let is_word =
        text.bytes().next().is_some_and(is_letter) && text.bytes().all(|byte| is_letter(byte) || byte.is_ascii_digit());
    match serde_json::from_str::<serde::de::IgnoredAny>(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) if is_word => Ok(format!("\"{text}\"")),
        // A `Value` gives a more precise error, but it refuses valid numbers such as 1e400.
        Err(error) => Err(serde_json::from_str::<serde_json::Value>(text).err().unwrap_or(error)),
    }
}

/// Splits a text into lines, which may end in LF, CRLF or CR.
pub(crate) fn split_lines(text: &str) -> impl Iterator<Item = &str> {
    text.split('\n').flat_map(|line| line.strip_suffix('\r').unwrap_or(line).split('\r'))
}

/// Removes a comment, which runs from `#` to the end of the line. After `put` and other commands whose last argument is
/// a value, no comment is removed, because the value may contain `#`.
fn strip_comment(line: &str) -> &str {
    if line.starts_with('#') {
        return "";
    }
    let ends_in_value = ["put", "command", "query", "query-all", "find", "watch", "until"]
        .contains(&line.split(' ').next().unwrap_or(line));
    match line.find(" #") {
        Some(at) if !ends_in_value => line[..at].trim_end(),
        _ => line,
    }
}

/// Splits a trimmed text into its first word and the rest.
fn first_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (word, rest.trim())
}

fn positive(word: &str) -> Option<u64> {
    word.parse().ok().filter(|number| *number > 0)
}

fn which(node: String) -> NodeSelection {
    if node == "all" { NodeSelection::All } else { NodeSelection::One(node) }
}

/// Parses the arguments of `start`. The path of the program may contain spaces.
fn start(rest: &str) -> Option<Command> {
    let (node, program) = first_word(rest);
    let program = (!program.is_empty()).then(|| PathBuf::from(program));
    (!node.is_empty()).then(|| Command::Start { which: which(node.to_owned()), program })
}

/// Parses the arguments of `until`. The last word is the expected answer.
fn until(rest: &str) -> Option<Command> {
    let mut words = split(rest);
    let expected = words.pop()?;
    let is_read_only = words.first().is_some_and(|name| READ_ONLY_COMMANDS.contains(&name.as_str()));
    is_read_only.then(|| Command::Until { arguments: ctl(words), expected })
}

/// Returns the arguments for `ctl`. `get KEY` without a keyspace reads from the demo keyspace.
fn ctl(mut words: Vec<String>) -> Vec<String> {
    if words.len() == 2 && words[0] == "get" {
        words.insert(1, DEMO.to_owned());
    }
    words
}

/// Splits a line into words as a shell does, but leaves JSON intact. Spaces inside quotes or brackets do not separate
/// words. Single quotes are removed, and double quotes are kept.
fn split(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quote, mut depth) = (Vec::new(), None::<String>, None, 0_u32);
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        if quote.is_none() && depth == 0 && character.is_whitespace() {
            words.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_default();
        match (quote, character) {
            (None, '\'' | '"') => quote = Some(character),
            (None, '{' | '[') => depth += 1,
            (None, '}' | ']') => depth = depth.saturating_sub(1),
            (Some('"'), '\\') => {
                word.push(character);
                word.extend(characters.next());
                continue;
            }
            (Some(open), _) if open == character => quote = None,
            _ => {}
        }
        if character != '\'' || quote == Some('"') {
            word.push(character);
        }
    }
    words.extend(word);
    words
}

fn shards(words: &[&str]) -> Option<Command> {
    let (names, watch) = match words {
        [names @ .., "--watch", seconds] => (names, Some(Duration::from_secs(positive(seconds)?))),
        names => (names, None),
    };
    let keyspace = match names {
        [] => None,
        [name] if !name.starts_with('-') => Some((*name).to_owned()),
        _ => return None,
    };
    Some(Command::Shards { keyspace, watch })
}

fn count(words: &[&str]) -> Option<Command> {
    let victim = match words {
        [_] => None,
        [_, node] => Some((*node).to_owned()),
        _ => return None,
    };
    Some(Command::Count { count: positive(words[0])?, victim })
}

fn bench(words: &[&str]) -> Option<Command> {
    let clients = match words {
        [_] => DEFAULT_CLIENTS,
        [_, clients] => clients.parse().ok().filter(|clients| (1..=MAX_CLIENTS).contains(clients))?,
        _ => return None,
    };
    Some(Command::Bench { duration: Duration::from_secs(positive(words[0])?), clients })
}

fn judge(words: &[&str]) -> Option<Command> {
    let plant = match words {
        [_] => None,
        [_, error] => Some(Plant::from_str(error, false).ok()?),
        _ => return None,
    };
    Some(Command::Judge { duration: Duration::from_secs(positive(words[0])?), plant })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn one(node: &str) -> NodeSelection {
        NodeSelection::One(node.into())
    }

    fn ctl(words: &[&str]) -> Command {
        Command::Ctl(words.iter().map(|&word| word.to_owned()).collect())
    }

    fn until(words: &[&str], expected: &str) -> Command {
        Command::Until { arguments: words.iter().map(|&word| word.to_owned()).collect(), expected: expected.to_owned() }
    }

    #[test]
    fn a_line_is_a_command() {
        let seconds = Duration::from_secs;
        let rows = [
            ("help", Command::Help),
            ("  stat  # a row per node", Command::Stat),
            ("\u{feff}stat\r", Command::Stat),
            ("fill 5000", Command::Fill { count: 5_000 }),
            ("kill n1", Command::Kill(one("n1"))),
            ("kill all", Command::Kill(NodeSelection::All)),
            ("start n1", Command::Start { which: one("n1"), program: None }),
            (
                "start all  a b/room # new",
                Command::Start { which: NodeSelection::All, program: Some("a b/room".into()) },
            ),
            ("pause n2", Command::Pause(one("n2"))),
            ("> resume all", Command::Resume(NodeSelection::All)),
            ("help kill", Command::Help),
            ("put a  b #d", Command::Put { key: "a".into(), value: "b #d".into() }),
            ("get a", ctl(&["get", "demo", "a"])),
            ("get orders a", ctl(&["get", "orders", "a"])),
            ("groups # all", ctl(&["groups"])),
            ("command q counter a {\"add\": 1}", ctl(&["command", "q", "counter", "a", "{\"add\": 1}"])),
            ("query q  counter  a  \"get\"", ctl(&["query", "q", "counter", "a", "\"get\""])),
            ("query q counter a get", ctl(&["query", "q", "counter", "a", "get"])),
            ("command q counter a '{\"add\": 1}'", ctl(&["command", "q", "counter", "a", "{\"add\": 1}"])),
            (
                "command q room a {\"say\": \"it's  \\\"] #1\"}",
                ctl(&["command", "q", "room", "a", "{\"say\": \"it's  \\\"] #1\"}"]),
            ),
            ("until query q counter a \"get\" 7", until(&["query", "q", "counter", "a", "\"get\""], "7")),
            ("until get a 'two words'", until(&["get", "demo", "a"], "two words")),
            ("until get orders a {\"n\": 1}", until(&["get", "orders", "a"], "{\"n\": 1}")),
            ("quota put '' 5", ctl(&["quota", "put", "", "5"])),
            ("shards", Command::Shards { keyspace: None, watch: None }),
            ("shards --watch 9", Command::Shards { keyspace: None, watch: Some(seconds(9)) }),
            ("shards demo --watch 9", Command::Shards { keyspace: Some("demo".into()), watch: Some(seconds(9)) }),
            ("count 10 n3", Command::Count { count: 10, victim: Some("n3".into()) }),
            ("judge 5", Command::Judge { duration: seconds(5), plant: None }),
            ("judge 5 ran-twice", Command::Judge { duration: seconds(5), plant: Some(Plant::RanTwice) }),
            ("bench 5", Command::Bench { duration: seconds(5), clients: DEFAULT_CLIENTS }),
            ("bench 5 1", Command::Bench { duration: seconds(5), clients: 1 }),
            ("add", Command::Add),
            ("drain n1", Command::Drain { node: "n1".into() }),
            ("remove n1", Command::Remove { node: "n1".into() }),
            ("quit", Command::Quit),
        ];
        for (line, command) in rows {
            assert_eq!(parse(line), Ok(Some(command)), "{line}");
        }
        for blank in ["", "   ", "# a comment", "#help"] {
            assert_eq!(parse(blank), Ok(None), "{blank:?}");
        }
    }

    #[test]
    fn invalid_arguments_are_reported_with_the_usage() {
        let rows = [
            ("fill", "fill N"),
            ("fill 0", "fill N"),
            ("fill many", "fill N"),
            ("kill", "kill NODE"),
            ("kill n1 n2", "kill NODE"),
            ("start", "start NODE [PROGRAM]"),
            ("put a", "put KEY VALUE"),
            ("until", "until COMMAND EXPECTED"),
            ("until check 7", "until COMMAND EXPECTED"),
            ("until command q counter a {\"add\":1} 7", "until COMMAND EXPECTED"),
            ("shards demo 9", "shards [KEYSPACE] [--watch SECONDS]"),
            ("shards --watch", "shards [KEYSPACE] [--watch SECONDS]"),
            ("shards demo --watch 0", "shards [KEYSPACE] [--watch SECONDS]"),
            ("count", "count N"),
            ("bench 0", "bench SECONDS"),
            ("bench 1 1025", "bench SECONDS"),
            ("stat n1", "stat"),
            ("drain", "drain NODE"),
            ("remove all nodes", "remove NODE"),
            ("add n4", "add"),
        ];
        for (line, expected) in rows {
            match parse(line) {
                Err(ParseError::Usage { usage, given }) => {
                    assert!(usage.starts_with(expected), "{line}: {usage}");
                    assert_eq!(given, line);
                }
                other => panic!("{line}: {other:?}"),
            }
        }
        let unknown = parse("fil 3").unwrap_err();
        assert_eq!(unknown.to_string(), "no command is named \"fil\": `help` lists them");
    }

    #[test]
    fn help_names_every_command() {
        for name in NAMES.into_iter().chain(CTL_NAMES) {
            let words = HELP.split(|c: char| !c.is_ascii_alphabetic() && c != '-');
            assert!(words.into_iter().any(|word| word == name), "{name}");
            assert!(!matches!(parse(name), Err(ParseError::Unknown { .. })), "{name}");
        }
    }

    #[test]
    fn a_script_is_read_before_anything_starts() {
        let text = "# warm up\nfill 10\n\n  check # all\nquit\n";
        let expected = vec![
            (2, "fill 10".to_owned(), Command::Fill { count: 10 }),
            (4, "check # all".to_owned(), Command::Check),
            (5, "quit".to_owned(), Command::Quit),
        ];
        for end in ["\n", "\r\n", "\r"] {
            assert_eq!(script(&text.replace('\n', end), Path::new("s")).unwrap(), expected, "{end:?}");
        }
        let error = format!("{:#}", script("fill 10\nfil 3\n", Path::new("s.txt")).unwrap_err());
        assert_eq!(error, "s.txt:2: no command is named \"fil\": `help` lists them");
    }
}
