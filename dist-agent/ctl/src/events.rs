//! `ctl events`, `ctl watch` and `ctl listen`: print the events that a node streams. If the stream ends, these commands
//! reconnect, possibly to another node.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::thread;

use dist_agent_api::bodies::{AgentEvent, EventBody};
use dist_agent_api::{own_name, routes};
use dist_agent_client::{Event, Seen};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{Client, CtlError, print_text};
use crate::arguments::Output;

/// The members of a JSON object as unparsed text, so that numbers keep all their digits.
pub(super) type Members<'a> = BTreeMap<Cow<'a, str>, &'a RawValue>;

/// Prints the events of the cluster. Stops when the program is interrupted, or when no node answers.
pub(super) fn print(client: &Client, output: Output) -> Result<Infallible, CtlError> {
    follow(client, routes::CLUSTER_EVENTS.route.path, |event| Some(shown(event, output, row)))
}

/// Prints an agent's answer to a query, now and after each change. Stops when the program is interrupted, or when the
/// agent's quota (its tenant) is deleted.
pub(super) fn follow_agent(client: &Client, path: &str, output: Output) -> Result<Infallible, CtlError> {
    follow(client, path, |event| Some(shown(event, output, answer)))
}

/// Prints the messages that an agent sends to its listeners. After a reconnect, the messages continue without a gap.
pub(super) fn follow_messages(client: &Client, path: &str, output: Output) -> Result<Infallible, CtlError> {
    follow(client, path, |Event { name, id, data }| {
        let id = Value::from(id.as_str());
        match (name.as_str(), output) {
            ("", Output::Table) => Some(data.clone()),
            ("", Output::Json) => Some(format!(r#"{{"id":{id},"message":{data}}}"#)),
            ("missed", Output::Json) => Some(format!(r#"{{"id":{id},"missed":true}}"#)),
            ("missed", Output::Table) => {
                eprintln!("{} ctl: messages may be missing here, because the agent no longer has them", own_name());
                None
            }
            _ => None,
        }
    })
}

/// Returns an event's data in the format `output`. `show` formats the data for human-readable output.
fn shown(event: &Event, output: Output, show: fn(&str) -> String) -> String {
    match output {
        Output::Json => event.data.clone(),
        Output::Table => show(&event.data),
    }
}

/// Calls `line` for each event, and prints the text that it returns, if any.
fn follow(client: &Client, path: &str, line: impl Fn(&Event) -> Option<String>) -> Result<Infallible, CtlError> {
    exit_when_pipe_closes();
    let failed = client.follow(path, |seen| {
        let Seen::Event(event) = seen else { return ControlFlow::Continue(()) };
        let Some(line) = line(event) else { return ControlFlow::Continue(()) };
        match print_text(&format!("{line}\n")) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => ControlFlow::Break(error),
        }
    })?;
    Err(failed)
}

/// Exits the process as soon as the reader of standard output closes the pipe, as `| head -1` does. Otherwise the
/// program would notice only at the next event, which may be hours away.
#[cfg(target_os = "linux")]
pub(super) fn exit_when_pipe_closes() {
    use std::os::fd::AsFd as _;

    use tokio::io::Interest;
    use tokio::net::unix::pipe::Sender;
    let watch = || {
        let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_io().build() else { return };
        runtime.block_on(async {
            let output = std::io::stdout().as_fd().try_clone_to_owned();
            // This fails if standard output is a regular file. In that case, there is no reader to watch.
            let Ok(output) = output.and_then(Sender::from_owned_fd_unchecked) else { return };
            if output.ready(Interest::ERROR).await.is_ok() {
                std::process::exit(0);
            }
        });
    };
    // If the thread cannot be spawned, the program notices the closed pipe at the next event.
    let _ = thread::Builder::new().name("reader".into()).spawn(watch);
}

/// Does nothing. On systems other than Linux, the program notices the closed pipe at the next event.
#[cfg(not(target_os = "linux"))]
pub(super) fn exit_when_pipe_closes() {}

/// Formats an event of `ctl watch` for human-readable output. Shows only the agent's answer to the query. If the watch
/// has no query, shows the agent's `version`, a revision number that changes with each write.
fn answer(data: &str) -> String {
    match serde_json::from_str(data) {
        Ok(AgentEvent { active: false, .. }) => "not active".to_owned(),
        Ok(AgentEvent { answer: Some(answer), .. }) => answer.to_string(),
        Ok(AgentEvent { refusal: Some(refusal), .. }) => format!("refused: {refusal}"),
        Ok(AgentEvent { version: Some(version), .. }) => format!("version {version}"),
        _ => data.to_owned(),
    }
}

/// Formats a cluster event for human-readable output: the time, the event's name, and then the other fields as
/// `name=value`.
fn row(data: &str) -> String {
    let Ok(EventBody { time, event, fields, .. }) = serde_json::from_str(data) else { return data.to_owned() };
    let rest = fields.iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| match value {
        // Print strings unquoted. Group names may contain spaces, but no line breaks.
        Value::String(text) => format!("{name}={text}"),
        other => format!("{name}={other}"),
    });
    format!("{time}  {event:16}  {}", rest.collect::<Vec<_>>().join(" ")).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_update_shows_only_the_answer() {
        let rows = [
            (r#"{"active":true,"version":7,"answer":["a"]}"#, r#"["a"]"#),
            (r#"{"active":true,"version":7,"answer":18446744073709551616}"#, "18446744073709551616"),
            (r#"{"active":true,"version":7,"answer":null}"#, "null"),
            (r#"{"active":true,"version":7}"#, "version 7"),
            (r#"{"active":false}"#, "not active"),
            ("no JSON", "no JSON"),
        ];
        for (data, expected) in rows {
            assert_eq!(answer(data), expected);
        }
    }

    #[test]
    fn a_listener_gets_equal_messages_but_a_watcher_skips_equal_answers() {
        use std::io::{BufRead as _, BufReader, Write as _};
        for (route, expected) in [("listen?after=0", "123"), ("watch", "13")] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let (urls, timeout) = (vec![listener.local_addr().unwrap().to_string()], super::super::REQUEST_TIMEOUT);
            let node = thread::spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
                let events = "id: 1\ndata: 7\n\nid: 2\ndata: 7\n\nid: 3\ndata: 8\n\n";
                write!(stream, "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n{events}").unwrap();
            });
            let (client, mut ids) = (Client::new(urls, timeout, timeout, &Default::default()).unwrap(), String::new());
            let see = |seen: Seen<'_>| {
                let Seen::Event(event) = seen else { return ControlFlow::Break(()) };
                ids += &event.id;
                ControlFlow::Continue(())
            };
            client.follow(&format!("/v1/agents/q/m/k/{route}"), see).unwrap();
            node.join().unwrap();
            assert_eq!(ids, expected);
        }
    }

    #[test]
    fn a_row_has_the_time_and_the_name_first() {
        let data = r#"{"time":"T","event":"leader_elected","group":"g","leader":"n1","before":null,"term":3}"#;
        assert_eq!(row(data), "T  leader_elected    group=g leader=n1 term=3");
        assert_eq!(row(r#"{"time":"T","event":"x"}"#), "T  x");
        assert_eq!(row("no JSON"), "no JSON");
    }
}
