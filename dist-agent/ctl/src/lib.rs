#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(any(doc, doctest)), doc = "See README.md.")]

/// Replaces the standard macro, which panics if the write fails. A log on a full disk must not stop the backups.
macro_rules! eprintln {
    ($($text:tt)+) => {{
        let line = format!($($text)+) + "\n";
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
    }};
}

mod agent_requests;
mod inspecting;
mod types;
mod history;
mod history_usage;
mod rewind;
mod changes;
mod convert;
mod erasure;
mod failures;
mod orphans;
mod lists;
mod backups;
mod export;
mod restore;
mod backup;
mod nodes;
mod credentials;
mod effects;
mod find;
mod indexes;
mod watch_keys;
mod query_all;
mod events;
mod keys;
mod load;
mod input;
mod once;
mod quota;
mod recovery;
mod redundancy;
mod top;
mod upgrade;
mod status_line;
mod confirmation;
mod requests;
pub mod table;
pub mod arguments;

use std::io::{ErrorKind, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use dist_agent_api::bodies::{Detail, Force};
use dist_agent_api::{Code, own_name, routes};
use dist_agent_backup::export::Program;
use dist_agent_core::error::IdempotencyKey;
use dist_agent_core::node_support::text_file::FileError;
use dist_agent_core::state_machine::registry::{RegisterError, Registry};
use dist_agent_dev::signals;
use dist_agent_dev::table::for_terminal;
use serde_json::{Value, json};

use crate::arguments::{CTL_HTTP, CredentialArgs, CtlArgs, CtlCommand, HistoryCommand, IndexCommand, Output};

/// How long one request to one node may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for recovering Raft groups that have lost their majority. A recovery contacts all nodes, and every
/// recovered group must elect a leader.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// How long it may take to restore a part of a backup, or to create a keyspace.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(40);

/// The exit code for wrong usage, which is the same as clap's.
const EXIT_USAGE: u8 = 2;

/// The error of a command.
#[derive(Debug, thiserror::Error)]
enum CtlError {
    /// No node could handle the request.
    #[error("{message}{}", if *answered { "" } else { OTHER_NODES })]
    NoNode {
        /// The address and the error of each node that was tried.
        message: String,
        /// Whether at least one node answered, although with an error.
        answered: bool,
    },
    /// A node answered with an error.
    #[error("{message}")]
    Refused {
        /// `None` if the server is not a node, or if its code is newer than this program.
        code: Option<Code>,
        detail: Option<Detail>,
        /// The code and the node's message.
        message: String,
    },
    /// The request was sent, but its outcome is not known.
    #[error(
        "the request may or may not have happened: {why}; to retry it safely, repeat it with --idempotency-key {key}"
    )]
    Unknown {
        /// The last error.
        why: String,
        /// The idempotency key of the request.
        key: IdempotencyKey,
    },
    /// The user's input is missing or invalid, so no request was sent.
    #[error("{0}")]
    Input(String),
    /// The answer is not JSON, so the server is probably not a dist-agent node.
    #[error("the answer is not the expected JSON: {0}; check that --http is a node's HTTP address")]
    NotANode(#[from] serde_json::Error),
    /// A file cannot be read or written, or has the wrong content.
    #[error(transparent)]
    File(#[from] FileError),
    /// The file cannot be read, or contains no recovery plan.
    #[error("{0}; give a file with the output of `ctl recover --plan`")]
    NoPlan(FileError),
    /// The program has registered an invalid module.
    #[error(transparent)]
    Modules(#[from] RegisterError),
    /// The listed parts of the backup were not restored. All other parts were restored.
    #[error("not everything is restored: {0}")]
    NotRestored(String),
    /// A backup or a restore has failed.
    #[error(transparent)]
    Backup(dist_agent_backup::Error),
    /// A check has found that the listed parts of the backup cannot be restored. All other parts can be restored.
    #[error("not everything can be restored: {0}")]
    NotRestorable(String),
    /// An export lacks the listed agents. It has all others.
    #[error("the export is incomplete: {0}. Its export.json lists what is missing")]
    NotExported(String),
    /// `ctl load` has stopped, or some lines of its file have failed.
    #[error("{0}")]
    Load(String),
    /// `ctl rewind` has stopped, or has skipped agents.
    #[error("{0}")]
    Rewind(String),
    /// The listed nodes have not finished a purge.
    #[error("deleted data may remain on some nodes: {0}. Start or repair these nodes, and run `ctl purge` again")]
    NotPurged(String),
    /// The listed modules may still have old data.
    #[error("keep the attributes of {0} for now, and run `ctl convert` again when the reasons above are gone")]
    NotConverted(String),
    /// The listed Raft groups were not recovered.
    #[error("some groups were not recovered: {0}")]
    NotRecovered(String),
    /// A query of all agents has failed for some of them. The answers of the others were printed.
    #[error("the query failed for {failures} of the agents, such as {first}")]
    NotAllAnswered {
        /// The number of agents that have not answered.
        failures: u64,
        /// The key and the error of the first such agent.
        first: String,
    },
    /// `ctl indexes check` has printed agents whose entries are wrong.
    #[error(
        "the listed indexes do not match their agents: make sure that each method depends only on its agent, and \
         raise N in #[index(revision = N)] to rebuild the index"
    )]
    WrongIndexes,
    /// Standard output is closed or full.
    #[error("the command ran, but its answer could not be printed: {0}")]
    Print(std::io::Error),
}

impl From<dist_agent_backup::Error> for CtlError {
    fn from(error: dist_agent_backup::Error) -> Self {
        match error {
            dist_agent_backup::Error::Input(reason) => Self::Input(reason),
            error => Self::Backup(error),
        }
    }
}

/// The hint that is appended to the error if no node answered.
const OTHER_NODES: &str = "; is the cluster up? If a certificate is not trusted, give it or its authority with \
                           --ca FILE. Other nodes are asked by --http ADDRESS:PORT, which takes a comma-separated list";

/// Runs one command. `modules` has the modules of this program, and the names of those that show their states.
pub fn run(args: &CtlArgs, modules: Result<(Arc<Registry>, Vec<&str>), RegisterError>) -> ExitCode {
    let node_timeout = match &args.command {
        CtlCommand::Recover { .. } => RECOVERY_TIMEOUT,
        // These commands create keyspaces, so they must wait for the new groups to elect leaders.
        CtlCommand::Restore(_) | CtlCommand::Keyspace(_) => RESTORE_TIMEOUT,
        _ => REQUEST_TIMEOUT,
    };
    let urls = || args.http.iter().map(|url| url.expose().to_owned()).collect();
    let connect = || Client::new(urls(), node_timeout, args.timeout, &args.credentials);
    let modules = modules.map_err(CtlError::from);
    let answered = match &args.command {
        CtlCommand::Restore(restore) if restore.check => {
            modules.and_then(|(registry, _)| restore::check(&registry, restore)).map(Some)
        }
        CtlCommand::Export(export) => modules
            .and_then(|(registry, shown)| {
                export::run(&connect()?, Program { registry: &registry, shown: &shown }, export)
            })
            .map(Some),
        _ => connect().and_then(|client| answer(&client, args)),
    };
    let result = answered.and_then(|answer| {
        let Some(answer) = answer else { return Ok(()) };
        let printed = print_item(args.output, &answer.json, || answer.text);
        // If both the command and the printing failed, report the command's failure.
        answer.failure.map_or(printed, Err)
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        // The reader of the output, such as `head`, has closed the pipe. That is not an error.
        Err(CtlError::Print(error)) if error.kind() == ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{} ctl: {}", own_name(), for_terminal(&error.to_string()));
            if let CtlError::Input(_) = error { ExitCode::from(EXIT_USAGE) } else { ExitCode::FAILURE }
        }
    }
}

/// The warning that is printed below a list if the list may be outdated.
const STALE: &str = "\nThis may be outdated: the node that answered is cut off, or the cluster has no majority.\n\
                     A node that is not listed may still be a member of the cluster.\n";

/// The output of a command in both formats: the node's JSON, and human-readable text.
struct Answer {
    json: Value,
    text: String,
    /// An error to report after the answer has been printed. If it is set, the command fails.
    failure: Option<CtlError>,
}

impl Answer {
    fn new(text: String, json: Value) -> Self {
        Self { json, text, failure: None }
    }

    /// An answer that consists only of a message, for a request that returns no data.
    fn message(text: String) -> Self {
        Self { json: json!({"message": text}), text: format!("{text}\n"), failure: None }
    }
}

/// Runs a command. Returns `None` if the command has already printed its answer.
fn answer(client: &Client, args: &CtlArgs) -> Result<Option<Answer>, CtlError> {
    let answer = match &args.command {
        CtlCommand::Command { agent, once } => {
            return agent_requests::command(client, agent, once, args.output).map(|()| None);
        }
        CtlCommand::Load(args) => load::run(client, args),
        CtlCommand::Query { agent, age } => {
            return agent_requests::query(client, agent, *age, args.output).map(|()| None);
        }
        CtlCommand::QueryAll(all) => return query_all::run(client, all, args.output).map(|()| None),
        CtlCommand::Find(search) => {
            return find::run(client, search, args.output).map(|()| None);
        }
        CtlCommand::Indexes { command: None } => indexes::list(client),
        CtlCommand::Indexes { command: Some(IndexCommand::Check { quota, module }) } => {
            indexes::check(client, quota.as_deref(), module.as_deref(), args.output)
        }
        CtlCommand::Watch(agent) => match agent_requests::watch(client, agent, args.output)? {},
        CtlCommand::Listen(agent) => match agent_requests::listen(client, agent, args.output)? {},
        CtlCommand::Show(agent) => return inspecting::show(client, agent, args.output).map(|()| None),
        CtlCommand::Rows(rows) => return inspecting::rows(client, rows, args.output).map(|()| None),
        CtlCommand::Methods { module } => inspecting::methods(client, module.as_deref()),
        CtlCommand::Types { language, modules } => types::run(client, *language, modules),
        CtlCommand::DeadLetters(letters) => effects::dead_letters(client, letters),
        CtlCommand::Effects(args) => effects::waiting(client, args),
        CtlCommand::End { quota, module, key, force, once } => {
            agent_requests::end(client, (quota, module, key), *force, once)
        }
        CtlCommand::History(HistoryCommand::Keep { module, keep, yes }) => history::keep(client, module, keep, *yes),
        CtlCommand::History(HistoryCommand::List) => history::list(client),
        CtlCommand::History(HistoryCommand::Usage { quota }) => history_usage::run(client, quota.clone()),
        CtlCommand::History(HistoryCommand::Show(show)) => {
            return history::show(client, show, args.output).map(|()| None);
        }
        CtlCommand::Rewind(rewind) => rewind::run(client, rewind, args.output),
        CtlCommand::Erase { agent, force } => erasure::erase(client, agent, *force),
        CtlCommand::Failures { agent } => failures::list(client, agent),
        CtlCommand::Forget { agent } => erasure::forget(client, agent),
        CtlCommand::Convert { module, check, force } => convert::run(client, module.as_deref(), *check, *force),
        CtlCommand::Purge => erasure::purge(client),
        CtlCommand::Get { keyspace, key, age } => return keys::print(client, keyspace, key, *age).map(|()| None),
        CtlCommand::Put { keyspace, key, value, expires, once } => {
            keys::put(client, (keyspace, key), value, *expires, once)
        }
        CtlCommand::Delete { keyspace, key, once } => keys::delete(client, keyspace, key, once),
        CtlCommand::WatchKeys { keyspace, prefix } => {
            match watch_keys::run(client, keyspace, prefix.as_deref().unwrap_or_default(), args.output)? {}
        }
        CtlCommand::Keyspace(command) => keys::keyspace(client, command),
        CtlCommand::Status => lists::status(client),
        CtlCommand::Top => top::run(client),
        CtlCommand::WaitSafe => redundancy::wait(client),
        CtlCommand::Nodes => lists::nodes(client),
        CtlCommand::Balancing(command) => lists::set_balancing(client, *command),
        CtlCommand::Groups => lists::groups(client),
        CtlCommand::Workers => lists::workers(client),
        CtlCommand::Shards { keyspace } => lists::shards(client, keyspace.as_deref()),
        CtlCommand::Agents { quota, module: Some(module), end: true, force } => {
            orphans::end(client, quota.as_deref(), module, *force)
        }
        CtlCommand::Agents { quota, module, .. } => lists::agents(client, quota.as_deref(), module.as_deref()),
        CtlCommand::Drain { node, cancel: true, .. } => {
            client.ask(&routes::CANCEL_DRAIN.at(&[node]))?;
            Ok(Answer::message(format!("the drain is cancelled: {node} can hold replicas again")))
        }
        CtlCommand::Drain { node, cancel: false, force } => {
            client.ask(&routes::DRAIN.at(&[node]).query(&Force { force: *force }))?;
            Ok(Answer::message(format!(
                "{node} will move its replicas to other nodes, then leave the cluster and exit with code 0; make sure \
                 that its supervisor does not restart it"
            )))
        }
        CtlCommand::Remove { node, force } => {
            client.ask(&routes::REMOVE_NODE.at(&[node]).query(&Force { force: *force }))?;
            Ok(Answer::message(format!("{node} is removed")))
        }
        CtlCommand::Quota(command) => quota::run(client, command),
        CtlCommand::Upgrade(command) => upgrade::run(client, *command),
        CtlCommand::Recover { apply: None, .. } => recovery::plan(client),
        CtlCommand::Recover { apply: Some(file), .. } => recovery::apply(client, file),
        CtlCommand::Backups(command) => backups::run(client, command, args.output),
        CtlCommand::Backup { file, without } => return backup::save(client, file, without),
        CtlCommand::Restore(args) => restore::run(client, args),
        CtlCommand::Export(_) => unreachable!("`run` handles the commands that need the program's modules"),
        CtlCommand::Events => match events::print(client, args.output)? {},
    };
    answer.map(Some)
}

fn stale_note(is_stale: bool) -> &'static str {
    if is_stale { STALE } else { "" }
}

/// Prints an answer, or one item of a long answer: as a line of JSON, or as `text`.
fn print_item(output: Output, item: &impl serde::Serialize, text: impl FnOnce() -> String) -> Result<(), CtlError> {
    let text = match output {
        Output::Json => serde_json::to_string(item)? + "\n",
        Output::Table => text(),
    };
    print_text(&text)
}

/// Prints text that may come from users, without its control characters.
fn print_text(text: &str) -> Result<(), CtlError> {
    write_out(std::io::stdout().lock(), for_terminal(text).as_bytes())
}

/// Writes the answer of a command that has already run.
fn write_out(mut output: impl Write, answer: &[u8]) -> Result<(), CtlError> {
    output.write_all(answer).and_then(|()| output.flush()).map_err(CtlError::Print)
}

struct Client {
    http: dist_agent_client::Client,
    urls: Vec<String>,
    /// The timeout per node for an administrative request.
    node_timeout: Duration,
    /// The total timeout of a request to an agent or a key, including retries.
    timeout: Duration,
}

impl Client {
    fn new(
        urls: Vec<String>,
        node_timeout: Duration,
        timeout: Duration,
        credentials: &CredentialArgs,
    ) -> Result<Self, CtlError> {
        let scheme = if credentials.ca.is_some() { "https" } else { "http" };
        // Tolerate spaces and a trailing comma, as in "a, b,". Both are common in environment variables.
        let urls = urls.into_iter().map(|url| url.trim().to_owned()).filter(|url| !url.is_empty());
        let urls = urls.map(|url| if url.contains("://") { url } else { format!("{scheme}://{url}") });
        let mut urls: Vec<_> = urls.map(|url| url.trim_end_matches('/').to_owned()).collect();
        // Treat an empty environment variable as unset, and use the default addresses.
        if urls.is_empty() {
            urls.extend(CTL_HTTP.split(',').map(str::to_owned));
        }
        Ok(Self {
            http: credentials::client(credentials, urls.clone())?.cancel_when(signals::interrupted),
            urls,
            node_timeout,
            timeout,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_list_of_nodes_counts_as_unset() {
        for list in [vec![], vec![String::new()], vec![" ".to_owned(), String::new()]] {
            let client = Client::new(list, REQUEST_TIMEOUT, REQUEST_TIMEOUT, &CredentialArgs::default()).unwrap();
            assert_eq!(client.urls.join(","), CTL_HTTP);
        }
    }

    /// A disk without space.
    struct Full;

    impl Write for Full {
        fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
            Err(ErrorKind::StorageFull.into())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_print_error_reports_that_the_command_ran() {
        let error = write_out(Full, b"7\n").unwrap_err().to_string();
        assert!(error.starts_with("the command ran, but") && error.contains("no storage space"), "{error}");
    }

    #[test]
    fn the_error_for_an_unreachable_node_names_the_address() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        let client =
            Client::new(vec![address.to_string()], REQUEST_TIMEOUT, REQUEST_TIMEOUT, &CredentialArgs::default())
                .unwrap();
        let error = lists::nodes(&client).err().unwrap();
        assert!(error.to_string().contains(&address.to_string()), "{error}");
    }
}
