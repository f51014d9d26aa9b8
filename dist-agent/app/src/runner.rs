//! One runner: its start, and the exchange of messages in one call.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dist_agent_core::stored::state::HandlerError;

use crate::pipes::{KEPT_BUFFER_BYTES, PipeError, Pipes, Receiver, Sender, has_passed};
use crate::process::Process;
use crate::protocol::{self, Call, Finished, Host, Message};
use crate::vitals::Vitals;

/// How long a program may take to send its manifest. A first start may have to install or compile its libraries.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// After this time without a manifest, the log says what the node is waiting for.
const START_WARNING_AFTER: Duration = Duration::from_secs(10);
/// How long one poll of a starting runner waits.
const START_POLL_TIME: Duration = Duration::from_millis(10);
/// The memory of a busy runner is read at most once in this time.
pub(crate) const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A runner that has sent its manifest.
#[derive(Debug)]
pub struct Runner {
    /// The pipe to the runner.
    pub sender: Sender,
    /// The pipe from the runner.
    pub receiver: Receiver,
    /// The runner's process, if the node has started it.
    pub process: Option<Arc<Process>>,
}

/// A runner whose manifest has not arrived yet.
pub(crate) struct Starting {
    process: Option<Arc<Process>>,
    pipes: Pipes,
    since: Instant,
    has_warned: bool,
}

impl Starting {
    pub(crate) fn spawn(command: &str, role: &str) -> Result<Self, String> {
        let pipes = Pipes::create()
            .map_err(|error| format!("no pipes can be created ({error}): set TMPDIR to a writable folder"))?;
        let process = Process::start(command, role, pipes.folder())
            .map_err(|error| format!("/bin/sh, which runs the app's command, cannot be started: {error}"))?;
        Ok(Self { process: Some(Arc::new(process)), ..Self::attach(pipes) })
    }

    pub(crate) fn attach(pipes: Pipes) -> Self {
        Self { process: None, pipes, since: Instant::now(), has_warned: false }
    }

    /// Waits briefly, and returns the manifest's line if it has arrived.
    pub(crate) fn poll(&mut self) -> Result<Option<Vec<u8>>, String> {
        // Check this first, so that the last message of an ended program is still read.
        let status = self.process.as_ref().and_then(|process| process.exit_status());
        match self.pipes.receiver.receive(Some(Instant::now() + START_POLL_TIME)) {
            Ok(line) => return Ok(Some(line.to_vec())),
            Err(PipeError::TimedOut) => {}
            Err(error) => return Err(error.to_string()),
        }
        if let Some(status) = status {
            return Err(format!(
                "the program has ended before it served any agents ({status}): read its output in the node's log, and \
                 check that it calls `serve`"
            ));
        }
        let waited = self.since.elapsed();
        if waited >= START_TIMEOUT {
            return Err(format!("the program has not called `serve` within {START_TIMEOUT:?}: call it earlier"));
        }
        if waited >= START_WARNING_AFTER && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!("the app has not called `serve` yet; the node waits up to {START_TIMEOUT:?}");
        }
        Ok(None)
    }

    /// Call this once `poll` has returned the manifest.
    pub(crate) fn started(self) -> Runner {
        self.process.iter().for_each(|process| process.find_runner(self.pipes.folder()));
        let (sender, receiver) = self.pipes.connected();
        Runner { sender, receiver, process: self.process }
    }

    /// Waits for the manifest's line.
    pub(crate) fn wait(mut self, is_cancelled: &dyn Fn() -> bool) -> Result<(Runner, Vec<u8>), String> {
        while !is_cancelled() {
            if let Some(manifest) = self.poll()? {
                return Ok((self.started(), manifest));
            }
        }
        Err("the node is stopping".to_owned())
    }
}

/// Why a runner must never be used again.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The runner has died before it read a call, so no call is to blame.
    DiedIdle,
    Died,
    TimedOut,
    Protocol(String),
}

impl From<PipeError> for Fault {
    fn from(error: PipeError) -> Self {
        match error {
            PipeError::Closed | PipeError::Other(_) => Self::Died,
            PipeError::TimedOut => Self::TimedOut,
            PipeError::TooLong => Self::Protocol(error.to_string()),
        }
    }
}

/// A runner for methods, which runs one call at a time.
#[derive(Debug)]
pub(crate) struct MethodRunner {
    pub(crate) runner: Runner,
    /// The number of the last call.
    number: u64,
    line: Vec<u8>,
    measured_at: Instant,
}

impl MethodRunner {
    pub(crate) fn new(runner: Runner) -> Self {
        Self { runner, number: 0, line: Vec::new(), measured_at: Instant::now() }
    }

    /// Like [`Process::oversize`], but returns `None` if the runner was measured a moment ago.
    pub(crate) fn oversize(&mut self, max_growth_bytes: u64) -> Option<u64> {
        self.measured_at = Some(Instant::now()).filter(|now| *now >= self.measured_at + MEMORY_CHECK_INTERVAL)?;
        self.runner.process.as_ref()?.oversize(max_growth_bytes)
    }

    /// See [`Vitals::processor_wait`].
    pub(crate) fn processor_wait(&self) -> Duration {
        self.runner
            .process
            .as_ref()
            .and_then(|process| process.vitals())
            .map(Vitals::processor_wait)
            .unwrap_or_default()
    }

    /// Runs a call. The inner error means that the node has aborted the call, and that the runner is still usable.
    pub(crate) fn call(
        &mut self,
        call: &Call<'_>,
        host: &mut dyn Host,
        deadline: Option<Instant>,
    ) -> Result<Result<Finished, HandlerError>, Fault> {
        self.number += 1;
        if let Err(error) = call.write(self.number, &mut self.line) {
            self.line = Vec::new();
            return Ok(Err(error));
        }
        match self.send(deadline) {
            Err(PipeError::Closed) => return Err(Fault::DiedIdle),
            sent => sent?,
        }
        self.finish(self.number, host, deadline)?.ok_or_else(|| Fault::Protocol("the line is empty".to_owned()))
    }

    /// Runs queries with one message. Returns the endings before the first one that the node has aborted.
    pub(crate) fn page(
        &mut self,
        calls: &[Call<'_>],
        hosts: &mut [&mut dyn Host],
        deadline: Option<Instant>,
    ) -> Result<Vec<Finished>, Fault> {
        let (first, mut lines) = (self.number + 1, Vec::new());
        for call in calls {
            if call.write(self.number + 1, &mut self.line).is_err() {
                break;
            }
            self.number += 1;
            lines.extend_from_slice(&self.line);
        }
        self.line = [format!("{}\n", self.number + 1 - first).into_bytes(), lines].concat();
        match self.send(deadline) {
            Err(PipeError::Closed) => return Err(Fault::DiedIdle),
            sent => sent?,
        }
        let mut results = Vec::new();
        for (number, host) in (first..=self.number).zip(hosts) {
            match self.finish(number, *host, deadline)? {
                Some(result) => results.push(result),
                None => return Ok(results.into_iter().map_while(Result::ok).collect()),
            }
        }
        match self.runner.receiver.receive(deadline)? {
            [] => Ok(results.into_iter().map_while(Result::ok).collect()),
            _ => Err(Fault::Protocol("a page has more endings than calls".to_owned())),
        }
    }

    /// Returns the position of the call that the runner has last begun, if the last page had `count` calls.
    pub(crate) fn position_in_page(&self, count: usize) -> Option<usize> {
        let position = self.runner.receiver.progress()?.checked_sub(1)?;
        usize::try_from(position).ok().filter(|position| *position < count)
    }

    /// Serves the reads of a call until it ends. Returns `None` for the empty line that ends a page.
    fn finish(
        &mut self,
        number: u64,
        host: &mut dyn Host,
        deadline: Option<Instant>,
    ) -> Result<Option<Result<Finished, HandlerError>>, Fault> {
        let mut aborted: Option<HandlerError> = None;
        loop {
            let line = match self.runner.receiver.receive(deadline) {
                // A runner that leaves a message unread was waiting when it died.
                Err(PipeError::Closed) if self.runner.sender.has_unread_bytes() => return Err(Fault::DiedIdle),
                Ok([]) => return Ok(None),
                received => received?,
            };
            let (actions, read) = match Message::parse(line, number).map_err(Fault::Protocol)? {
                Message::Finished(finished) => return Ok(Some(aborted.map_or(Ok(finished), Err))),
                Message::Read(actions, read) => (actions, read),
            };
            if has_passed(deadline) {
                return Err(Fault::TimedOut);
            }
            if aborted.is_none() {
                aborted = protocol::write_answer(host, actions, read, &mut self.line).err();
            }
            if let Some(error) = &aborted {
                protocol::write_abort(error, &mut self.line);
            }
            self.send(deadline)?;
        }
    }

    fn send(&mut self, deadline: Option<Instant>) -> Result<(), PipeError> {
        let sent = self.runner.sender.send(&self.line, deadline);
        self.line.clear();
        self.line.shrink_to(KEPT_BUFFER_BYTES);
        sent
    }
}
