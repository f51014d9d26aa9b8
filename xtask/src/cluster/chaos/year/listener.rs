//! Records the messages of an agent, as a browser receives them. The stream moves to another node if its node stops.

use std::{ops::ControlFlow, sync::Arc, thread};

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;

use super::service::{QUOTA, Service};
use crate::cluster::{
    chaos::ANSWER_TIMEOUT,
    client::{Client, Request, Seen, ureq},
    random,
};

/// Thousands of listeners run at the same time, so their stacks and buffers are small.
const STACK_BYTES: usize = 256 << 10;
const BUFFER_BYTES: usize = 8 << 10;

pub struct Listener {
    agent: String,
    pub stream: Arc<Mutex<Stream>>,
}

#[derive(Default)]
pub struct Stream {
    /// The JSON of each message.
    pub messages: Vec<String>,
    pub reconnects: usize,
    /// Set before a rewind, and cleared by the event `missed`. At any other time, that event is a finding.
    pub expects_missed: bool,
    /// If this is set, the listener ends when its node stops.
    pub is_closing: bool,
    pub is_open: bool,
}

impl Listener {
    pub fn start(service: &Service, agent: String) -> Result<Listener> {
        let listener = Listener { agent, stream: Arc::default() };
        listener.open(service)?;
        Ok(listener)
    }

    /// Opens the stream, and waits until listening has begun.
    pub fn open(&self, service: &Service) -> Result<()> {
        let mut nodes = Vec::from_iter(service.http.iter().map(|(_, address)| format!("http://{address}")));
        nodes.sort_by_cached_key(|_| random::number());
        let config = ureq::Agent::config_builder().input_buffer_size(BUFFER_BYTES).output_buffer_size(BUFFER_BYTES);
        let request = Request::get(format!("/v1/agents/{QUOTA}/{}/listen", self.agent)).within(ANSWER_TIMEOUT);
        let (client, stream, finding) = (Client::at(nodes, config), self.stream.clone(), service.finding.clone());
        let follow = move || {
            let ended = client.follow(&request, |seen| stream.lock().receive(seen));
            finding.record(ended.unwrap_or_else(|problem| Err(problem.into())).context(request.path));
        };
        // The thread is not joined, because it blocks while it reads.
        thread::Builder::new().stack_size(STACK_BYTES).spawn(follow).context("cannot start a listener's thread")?;
        self.wait_until(service, "is ready", |stream| stream.is_open)
    }

    pub fn wait_until(&self, service: &Service, what: &str, is_true: impl Fn(&Stream) -> bool) -> Result<()> {
        service.eventually(|| {
            ensure!(is_true(&self.stream.lock()), "waiting until the listener of {} {what}", self.agent);
            Ok(())
        })
    }
}

impl Stream {
    fn receive(&mut self, seen: Seen<'_>) -> ControlFlow<Result<()>> {
        match seen {
            Seen::Lost(_) if self.is_closing => {
                (self.is_closing, self.is_open) = (false, false);
                return ControlFlow::Break(Ok(()));
            }
            Seen::Lost(_) => self.reconnects += 1,
            Seen::Event(event) => match event.name.as_str() {
                "" => self.messages.push(event.data.clone()),
                "ready" => self.is_open = true,
                "missed" if self.expects_missed => self.expects_missed = false,
                _ => {
                    let (messages, reconnects) = (self.messages.len(), self.reconnects);
                    let error = anyhow!("got {event:?} after {messages} messages and {reconnects} reconnects");
                    return ControlFlow::Break(Err(error));
                }
            },
        }
        ControlFlow::Continue(())
    }
}

/// Raises the limit on open files to the hard limit, because each listener has a socket.
pub fn allow_many_files() {
    #[cfg(unix)]
    {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let files = getrlimit(Resource::Nofile);
        // If this fails, the limit may still suffice.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    }
}
