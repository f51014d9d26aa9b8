//! The node's HTTP interface as tasks reach it: through their pipe, and limited to the tenant of their agent.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

/// A request of `task.cluster`.
#[derive(Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "these are the parts of an HTTP request")]
pub struct HttpRequest {
    pub method: String,
    pub path: String,
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

/// The task that sends a request.
#[derive(Debug)]
pub struct TaskClient {
    /// The name of the task.
    pub task: String,
    /// The only tenant that the task may use.
    pub quota: String,
}

/// The future of a response, with its status and its body.
pub type Responding = Pin<Box<dyn Future<Output = (u16, String)> + Send>>;

type Serve = Box<dyn Fn(TaskClient, HttpRequest) -> Responding + Send + Sync>;

/// A slot for the HTTP interface, which starts after the app. Clones share the slot.
#[derive(Clone, Default)]
pub struct TaskApi(Arc<OnceLock<Serve>>);

impl TaskApi {
    /// Begins to serve requests.
    pub fn set(&self, serve: impl Fn(TaskClient, HttpRequest) -> Responding + Send + Sync + 'static) {
        // `set` cannot fail, because a node starts only once.
        let _ = self.0.set(Box::new(serve));
    }

    pub(crate) async fn send(&self, client: TaskClient, request: HttpRequest) -> (u16, String) {
        match self.0.get() {
            Some(serve) => serve(client, request).await,
            None => (503, r#"{"error":"not_ready","message":"this node does not serve yet: retry"}"#.to_owned()),
        }
    }
}

impl fmt::Debug for TaskApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskApi").finish_non_exhaustive()
    }
}
