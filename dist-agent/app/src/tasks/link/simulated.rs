//! Connects to a runner of tasks through channels instead of pipes, so that the simulation can run it in virtual time.

use std::sync::Arc;

use checked_locks::Published;
use tokio::sync::mpsc::{self, UnboundedReceiver};

use super::{Link, RESTART_BACKOFF, State, TaskRunner, pass_on_event};

/// Starts a runner that reads these lines, and returns its own. The runner dies by closing its channel.
pub type SimulatedRunner = Arc<dyn Fn(UnboundedReceiver<String>) -> UnboundedReceiver<String> + Send + Sync>;

impl TaskRunner {
    pub(in crate::tasks) fn simulated(start: SimulatedRunner) -> Arc<Self> {
        let (state, watched) = Published::channel(State::Starting);
        tokio::spawn(async move {
            tokio::select! {
                () = state.closed() => {}
                () = supervise(&start, &state) => {}
            }
        });
        Arc::new(Self(watched))
    }
}

async fn supervise(start: &SimulatedRunner, state: &Published<State>) {
    let mut backoff = RESTART_BACKOFF;
    loop {
        let (lines, queued) = mpsc::unbounded_channel();
        let (link, mut results) = (Link::new(lines), start(queued));
        state.send_replace(State::Up(link.clone()));
        while results.recv().await.is_some_and(|line| pass_on_event(line.as_bytes(), &link).is_ok()) {}
        state.send_replace(State::Starting);
        drop(link);
        tokio::time::sleep(backoff.step()).await;
    }
}
