//! The workers that run in a test cluster of real processes. They print an event for everything
//! that they do.

use std::collections::BTreeSet;

use std::time::Duration;

use fleet_workers::{Attached, Failure, Handoff, Inbox, Origin, Received, Worker, WorkerContext};
use parking_lot::Mutex;
use raft_fleet::rafted_value::messages;
use tokio::time::interval;

use super::event::{Call, Event, emit};

/// The interval between a device's writes, if `Here::writes` is set.
const WRITE_EVERY: Duration = Duration::from_millis(100);

messages! {
    pub enum ToDevice {
        /// A message for the device to count. The fields are the caller's id and the message's sequence number.
        Count(u64, u64),
        Describe,
    }

    /// A worker's reply, which describes the worker.
    #[derive(Copy, Eq)]
    pub struct Seen {
        pub node: u32,
        pub token: u64,
        /// How many messages the worker has counted, including those on its earlier nodes.
        pub total: u64,
    }
}

/// The settings of this process, which all its workers get as a resource.
#[derive(Debug, Clone, Copy)]
pub struct Here {
    pub node: u32,
    /// Whether devices simulate regular writes to a shared database.
    pub writes: bool,
}

/// The instances that run in this process, by name and fencing token.
static RUNNING: Mutex<BTreeSet<(u32, u64)>> = Mutex::new(BTreeSet::new());

/// A guard that lists an instance as running until the guard is dropped.
pub struct Running(u32, u64);

impl Running {
    pub fn new(name: u32, token: u64) -> Self {
        RUNNING.lock().insert((name, token));
        emit(Event::Runs { name, token });
        Self(name, token)
    }

    /// All instances that run now.
    pub fn all() -> Vec<(u32, u64)> {
        RUNNING.lock().iter().copied().collect()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        RUNNING.lock().remove(&(self.0, self.1));
        emit(Event::Stops { name: self.0, token: self.1 });
    }
}

/// Counts its messages.
pub struct Device {
    me: WorkerContext<Device>,
    name: u32,
    here: Here,
    total: u64,
}

impl Worker for Device {
    const KIND: &'static str = "device";
    type Args = u32;
    type Message = ToDevice;
    type Reply = Seen;
    type State = u64;

    async fn start(name: &u32, me: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(Self { me: me.clone(), name: *name, here: *me.resource()?, total: 0 })
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        let token = self.me.token();
        let _running = Running::new(self.name, token);
        if !self.here.writes {
            while let Some(received) = inbox.recv().await {
                self.take(received, token);
            }
            return Ok(());
        }
        let mut writes = interval(WRITE_EVERY);
        loop {
            tokio::select! {
                received = inbox.recv() => match received {
                    Some(received) => self.take(received, token),
                    None => return Ok(()),
                },
                _ = writes.tick() => emit(Event::Writes { name: self.name, token }),
            }
        }
    }

    async fn begin_handoff(&mut self) -> Handoff<u64> {
        Handoff::Resume(self.total)
    }

    async fn resolve_conflict(&mut self, _: u64) {}

    async fn end_handoff(&mut self, total: u64, _: Origin) {
        self.total = total;
    }
}

impl Device {
    fn take(&mut self, received: Received<Self>, token: u64) {
        if let ToDevice::Count(caller, number) = received.message {
            self.total += 1;
            emit(Event::Takes { name: self.name, token, call: Call { caller, number } });
        }
        received.reply(Seen { node: self.here.node, token, total: self.total });
    }
}

/// The session of a client that has connected to a node.
pub type Session = Attached<ToDevice, Seen>;

/// Answers messages until another session takes this session's name, or the node ends.
pub async fn session(mut inbox: Inbox<Session>, name: u32, node: u32, token: u64) {
    let _running = Running::new(name, token);
    while let Some(received) = inbox.recv().await {
        received.reply(Seen { node, token, total: 0 });
    }
}

/// A member of a group that answers requests. Some requests make it panic.
pub struct Server(u32);

messages! {
    pub enum Job {
        Count(u64, u64),
        Panic,
    }
}

impl Worker for Server {
    const KIND: &'static str = "server";
    type Args = ();
    type Message = Job;
    type Reply = ();
    type State = ();

    async fn start((): &(), me: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(Self(me.resource::<Here>()?.node))
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while let Some(received) = inbox.recv().await {
            match received.message {
                Job::Count(caller, number) => {
                    emit(Event::Takes { name: self.0, token: 0, call: Call { caller, number } });
                    tokio::task::yield_now().await;
                }
                // Panic without printing a message.
                Job::Panic => std::panic::resume_unwind(Box::new("as it was told")),
            }
            received.reply(());
        }
        Ok(())
    }
}
