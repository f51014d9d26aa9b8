#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(any(doc, doctest)), doc = "See README.md.")]

mod exposition;
mod health;
mod failures;
mod numbers;
mod sampling;
mod events;
mod peers;
mod lasting;
mod problems;
mod series;
mod meanings;
mod measuring;
pub mod stream_limit;
pub mod serving;

use std::sync::{Arc, OnceLock};

use checked_locks::{Mutex, Subscription};
use dist_agent_app::pool::Pool;
use dist_agent_auth::Clients;
use raft_fleet::Fleet;
use tokio::task::JoinSet;

use self::measuring::history::TimeLine;
use self::serving::Serving;
use self::stream_limit::StreamLimit;

pub use self::events::EventStream;
pub use self::exposition::install_recorder;
pub use self::measuring::WatchedFiles;
pub use self::problems::upgrade::upgrade_problems;
pub use self::series::count_request;

/// The observations of one node. It exists before the node has read its log, so that a stuck start can be reported.
pub struct Monitor {
    /// The node's open streams.
    pub streams: StreamLimit,
    /// `None` before the node begins serving, and after it has stopped.
    serving: Subscription<Option<Arc<Serving>>>,
    fleet: OnceLock<Fleet>,
    /// The file of `--tokens`, if there is one.
    clients: OnceLock<Subscription<Arc<Clients>>>,
    /// The runners of `--app`.
    app: Option<Arc<Pool>>,
    events: events::Events,
    measurements: measuring::Measurements,
    lasting: lasting::Lasting,
    /// Converts the timestamps of other nodes' metric samples to this node's clock.
    time_line: Mutex<TimeLine>,
}

impl Monitor {
    /// Makes the monitor of a node. `app` has the runners of `--app`.
    pub fn new(serving: Subscription<Option<Arc<Serving>>>, app: Option<Arc<Pool>>, max_streams: usize) -> Self {
        Self {
            streams: StreamLimit::new(max_streams),
            serving,
            fleet: OnceLock::new(),
            clients: OnceLock::new(),
            app,
            events: Default::default(),
            measurements: Default::default(),
            lasting: Default::default(),
            time_line: Mutex::default(),
        }
    }

    /// Adds the tasks that take samples, and that answer other nodes. Call this once, when the node has read its log.
    pub fn start(self: &Arc<Self>, fleet: &Fleet, files: WatchedFiles, tasks: &mut JoinSet<()>) {
        let _ = self.fleet.set(fleet.clone());
        tasks.spawn(peers::serve(self.clone(), fleet.clone()));
        tasks.spawn(sampling::run(self.clone(), files));
    }

    /// Also reports the problems with the keys of these clients' signers.
    pub fn set_clients(&self, clients: Subscription<Arc<Clients>>) {
        let _ = self.clients.set(clients);
    }

    /// The fleet, which runs this node's Raft groups. `None` before [`Self::start`].
    pub fn fleet(&self) -> Option<&Fleet> {
        self.fleet.get()
    }

    fn serving(&self) -> Option<Arc<Serving>> {
        self.serving.get()
    }
}
