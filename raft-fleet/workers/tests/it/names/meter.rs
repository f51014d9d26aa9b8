//! `Meter` is a named worker for tests. It logs when it runs and ends, and saves its state on request.

use std::cell::Cell;

use fleet_workers::requests::RegistryBuilder;

use super::*;

messages! {
    pub enum ToMeter {
        Add(u64),
        Save,
        Fail,
    }

    pub struct Reading {
        pub node: String,
        pub token: u64,
        pub total: u64,
        /// The `Origin` of the worker's state, as text. Empty if the worker started without a state.
        pub from: String,
    }
}

/// With this argument, `start` never returns.
pub const HANGS: u64 = 99;

thread_local! {
    /// Makes the next start on this thread fail.
    pub static FAILS_TO_START: Cell<bool> = const { Cell::new(false) };
}

pub struct Meter {
    me: WorkerContext<Meter>,
    node: String,
    log: Log,
    total: u64,
    from: String,
}

impl Worker for Meter {
    const KIND: &'static str = "meter";
    type Args = u64;
    type Message = ToMeter;
    type Reply = Reading;
    type State = u64;

    async fn start(first: &u64, me: &WorkerContext<Self>) -> Result<Self, Failure> {
        if *first == HANGS {
            std::future::pending::<()>().await;
        }
        if FAILS_TO_START.take() {
            return Err("its database is down".into());
        }
        let (node, log) = (me.resource::<Node>()?.0.clone(), me.resource::<Log>()?.clone());
        Ok(Self { me: me.clone(), node, log, total: *first, from: String::new() })
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        self.note("runs");
        let worked = self.work(inbox).await;
        self.note("stops");
        worked
    }

    async fn begin_handoff(&mut self) -> Handoff<u64> {
        Handoff::Resume(self.total)
    }

    async fn end_handoff(&mut self, state: u64, from: Origin) {
        (self.total, self.from) = (state, format!("{from:?}"));
    }

    async fn resolve_conflict(&mut self, theirs: u64) {
        self.total = self.total.max(theirs);
    }

    async fn die(&mut self, why: StopReason) {
        self.note(&format!("ends of {why:?}"));
    }
}

impl Meter {
    fn note(&self, what: &str) {
        self.log.add(format!("{} on {} {what}", self.me.name().unwrap_or_default(), self.node));
    }

    async fn work(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while let Some(received) = inbox.recv().await {
            match received.message {
                ToMeter::Add(number) => self.total += number,
                ToMeter::Save => self.me.save(&self.total).await?,
                ToMeter::Fail => return Err("as asked".into()),
            }
            let Self { me, node, total, from, .. } = &*self;
            received.reply(Reading { node: node.clone(), token: me.token(), total: *total, from: from.clone() });
        }
        Ok(())
    }
}

pub struct MeterNode {
    pub fleet: Fleet,
    pub meters: Registry<Meter>,
}

impl World {
    pub async fn meters(
        &self,
        nodes: std::ops::Range<usize>,
        define: impl Fn(RegistryBuilder<Meter>) -> RegistryBuilder<Meter>,
    ) -> Vec<MeterNode> {
        let mut started = Vec::new();
        for fleet in self.fleets.start_all(nodes).await {
            let meters = define(self.workers(&fleet).registry(&fleet, "meters"));
            let meters = within("meters", meters).await.unwrap();
            started.push(MeterNode { fleet, meters });
        }
        sleep(ALL_SERVE_AFTER).await;
        started
    }

    pub fn workers(&self, fleet: &Fleet) -> Workers {
        Workers::builder().resource(Node(fleet.name().to_string())).resource(self.log.clone()).start()
    }
}

pub async fn ask(meter: &Ref<Meter>, message: ToMeter) -> Reading {
    let asked = meter.ask(message).timeout(Duration::from_secs(30));
    within("an answer", asked).await.unwrap_or_else(|error| panic!("{meter}: {error}"))
}

/// Waits until the worker of a name runs on a node other than `host`. This needs retries, because the nodes take a
/// while to notice that `host` is cut off.
pub async fn elsewhere(meters: &Registry<Meter>, name: &str, host: &str) -> Ref<Meter> {
    let found = async {
        loop {
            if let Ok(Some(meter)) = meters.whereis(name).await
                && let Ok(reading) = meter.ask(ToMeter::Add(0)).timeout(ms(500)).await
                && reading.node != host
            {
                return meter;
            }
            sleep(ms(50)).await;
        }
    };
    within("the worker runs on another node", found).await
}

/// Removes the node of this name from the list, and returns it.
pub fn take(nodes: &mut Vec<MeterNode>, name: &str) -> MeterNode {
    let index = nodes.iter().position(|node| node.fleet.name().as_str() == name).unwrap();
    nodes.remove(index)
}

pub async fn end(nodes: Vec<MeterNode>) {
    let ending: JoinSet<()> = nodes.into_iter().map(|node| async move { node.fleet.shutdown().await }).collect();
    within("shutdown", ending.join_all()).await;
}
