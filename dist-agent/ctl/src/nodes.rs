//! Sends the requests of backups and restores over HTTP. Each request in the background has a thread.

use std::cell::Cell;
use std::io::{self, IsTerminal as _};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use dist_agent_api::bodies::KeepHistory;
use dist_agent_api::duration::shown_history_duration;
use dist_agent_api::headers::NEXT_CURSOR;
use dist_agent_api::{Code, routes};
use dist_agent_backup::Error;
use dist_agent_backup::nodes::{Nodes, Reply, Request, Ticket};
use dist_agent_backup::restore::keep_text;
use dist_agent_client::{Request as HttpRequest, Waits};
use dist_agent_dev::table::for_terminal;

use crate::requests::failed;
use crate::{Client, CtlError};

/// The timeout per node for renewing or deleting a checkpoint.
const KEEP_TIMEOUT: Duration = Duration::from_secs(3);

type Answered = (Ticket, Result<Reply, Error>);

struct HttpNodes<'scope, 'env> {
    client: &'env Client,
    scope: &'scope Scope<'scope, 'env>,
    answers: (Sender<Answered>, Receiver<Answered>),
    /// The repetition ends when this is dropped.
    repeating: Cell<Option<Sender<()>>>,
    began: Instant,
}

impl Client {
    /// Runs `work`, and waits for the requests that it has left in flight.
    pub(crate) fn with_nodes<T>(&self, work: impl FnOnce(&dyn Nodes) -> T) -> T {
        thread::scope(|scope| {
            work(&HttpNodes {
                client: self,
                scope,
                answers: channel(),
                repeating: Cell::new(None),
                began: Instant::now(),
            })
        })
    }

    fn attempt(&self, request: Request) -> Result<Reply, Error> {
        self.reply_to(request).map_err(|error| match (error.to_string(), error) {
            (message, CtlError::NoNode { answered, .. }) => Error::NoNode { message, answered },
            (message, CtlError::Refused { code, detail, .. }) => Error::Refused { code, detail, message },
            (message, _) => Error::Refused { code: None, detail: None, message },
        })
    }

    fn reply_to(&self, request: Request) -> Result<Reply, CtlError> {
        let bytes = |target: &str| {
            let answered = self.send(HttpRequest::get(target))?;
            let next = answered.headers.get(NEXT_CURSOR).and_then(|next| next.to_str().ok()).map(str::to_owned);
            Ok::<_, CtlError>(Reply::Bytes(answered.body, next))
        };
        // Unlike `Client::send`, this saves the round trip that checks whether a node is reachable.
        let direct = |request: HttpRequest<'_>| self.http.send(&request, || false).map_err(|it| failed(it, None));
        Ok(match request {
            Request::TakeCheckpoint(body) => {
                Reply::Checkpoint(self.ask(&routes::TAKE_CHECKPOINT.at(&[]).json(&body))?.body)
            }
            Request::KeepCheckpoint(body) => {
                let call = routes::KEEP_CHECKPOINT.at(&[]).json(&body);
                direct(self.once_per_node(HttpRequest::of(&call).idempotent(), KEEP_TIMEOUT)).map(|_| Reply::Done)?
            }
            Request::Block(query) => bytes(&routes::BACKUP.at(&[]).query(&query).target)?,
            Request::Rows(query) => bytes(&routes::SAVED_ROWS.at(&[]).query(&query).target)?,
            Request::Values(query) => bytes(&routes::SAVED_VALUES.at(&[]).query(&query).target)?,
            Request::UnfinishedRestores => Reply::Texts(self.ask(&routes::UNFINISHED_RESTORES.at(&[]))?.body.names),
            Request::CheckTypes(body) => {
                Reply::Texts(self.ask(&routes::CHECK_TYPES.at(&[]).json(&body))?.body.conflicts)
            }
            Request::BeginRestore(body) => Reply::State(self.ask(&routes::BEGIN_RESTORE.at(&[]).json(&body))?.body),
            Request::Restore { query, block, is_single } => {
                let call = routes::RESTORE.at(&[]).query(&query).bytes(block.to_vec());
                let (request, timeout) = (HttpRequest::of(&call), self.node_timeout);
                let request = match is_single {
                    true => request.waits(Waits::Never).patience(timeout).within(timeout),
                    false => self.once_per_node(request.idempotent(), timeout),
                };
                Reply::Restored(call.answer(&direct(request)?.body)?)
            }
            Request::Release(body) => self.ask(&routes::RELEASE_AGENTS.at(&[]).json(&body)).map(|_| Reply::Done)?,
            Request::GoLive => Reply::State(self.ask(&routes::GO_LIVE.at(&[]))?.body),
            Request::EndRestore(body) => Reply::State(self.ask(&routes::END_RESTORE.at(&[]).json(&body))?.body),
            Request::HasQuota(quota) => match self.ask(&routes::QUOTA.at(&[&quota])) {
                Err(CtlError::Refused { code: Some(Code::QuotaNotFound), .. }) => Reply::Exists(false),
                found => found.map(|_| Reply::Exists(true))?,
            },
            Request::HasAgent(id) => {
                Reply::Exists(match self.ask(&routes::AGENT.at(&[id.quota(), id.module(), id.key()])) {
                    Err(CtlError::Refused { code: Some(Code::TooLarge), .. }) => true,
                    Err(CtlError::Refused { code: Some(Code::QuotaNotFound | Code::UnknownModule), .. }) => false,
                    agent => agent?.body.version.is_some(),
                })
            }
            Request::HistorySettings => {
                let settings = self.ask(&routes::HISTORY_SETTINGS.at(&[]))?.body.modules.into_iter();
                let millis =
                    settings.map(|one| Ok((one.module, shown_history_duration(&one.keep)?.as_millis() as u64)));
                Reply::Histories(millis.collect::<Result<_, String>>().map_err(CtlError::Input)?)
            }
            Request::KeepHistory { module, keep } => {
                let body = KeepHistory { keep: keep_text(keep) };
                self.ask(&routes::KEEP_HISTORY.at(&[&module]).json(&body)).map(|_| Reply::Done)?
            }
        })
    }
}

impl Nodes for HttpNodes<'_, '_> {
    fn send(&self, request: Request) -> Result<Reply, Error> {
        self.client.attempt(request)
    }

    fn start(&self, ticket: Ticket, request: Request, pause: Duration) {
        let (client, answers) = (self.client, self.answers.0.clone());
        self.scope.spawn(move || {
            thread::sleep(pause);
            // The receiver is gone if the work has failed.
            let _ = answers.send((ticket, client.attempt(request)));
        });
    }

    fn wait(&self) -> Answered {
        self.answers.1.recv().expect("this struct has a sender")
    }

    fn repeat(&self, request: Option<(Request, Duration)>) {
        let client = self.client;
        self.repeating.set(request.map(|(request, pause)| {
            let (repeating, ended) = channel();
            self.scope.spawn(move || {
                while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                    let _ = client.attempt(request.clone());
                }
            });
            repeating
        }));
    }

    fn sleep(&self, pause: Duration) {
        thread::sleep(pause);
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    fn note(&self, text: &str) {
        // On a terminal, a progress bar may occupy the current line.
        eprintln!("{}{}", if io::stderr().is_terminal() { "\n" } else { "" }, for_terminal(text));
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use dist_agent_api::bodies::KeepCheckpoint;

    use super::*;

    #[test]
    fn a_request_is_repeated_while_the_work_stalls_and_ends_with_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let urls = vec![listener.local_addr().unwrap().to_string()];
        let client = Client::new(urls, KEEP_TIMEOUT, KEEP_TIMEOUT, &Default::default()).unwrap();
        client.with_nodes(move |nodes| {
            nodes.repeat(Some((Request::KeepCheckpoint(KeepCheckpoint::default()), Duration::from_millis(1))));
            assert_eq!(listener.incoming().take(3).count(), 3);
        });
    }
}
