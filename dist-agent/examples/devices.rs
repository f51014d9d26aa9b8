//! Runs nine doorbells as named live workers, spread over the nodes. Each bell counts how often it has rung. The count
//! survives a move to another node, and a crash of the bell's node.
//!
//! Run it with `cargo run -p dist-agent --features node,workers --example devices -- dev`.

use std::{process::ExitCode, time::Duration};

use dist_agent::Node;
use dist_agent::fleet_workers::{Failure, Handoff, Inbox, Origin, Registry, Worker, WorkerContext, Workers};

/// A doorbell. The first field is the number of times that it has rung.
struct Bell(u64, WorkerContext<Self>);

impl Worker for Bell {
    const KIND: &'static str = "bell";
    type Args = u64;
    type Message = u64;
    type Reply = u64;
    type State = u64;
    async fn start(rang: &u64, me: &WorkerContext<Self>) -> Result<Self, Failure> {
        me.join("bells");
        Ok(Self(*rang, me.clone()))
    }
    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while let Some(letter) = inbox.recv().await {
            self.0 += letter.message;
            self.1.save(&self.0).await?; // returns when the count is durable on a majority of nodes
            letter.reply(self.0);
        }
        Ok(())
    }
    async fn begin_handoff(&mut self) -> Handoff<u64> {
        Handoff::Resume(self.0)
    }
    async fn end_handoff(&mut self, rang: u64, from: Origin) {
        eprintln!("{} continues at {rang}: {from:?}", self.1.myself());
        self.0 = rang;
    }
}

async fn ring(workers: Workers, bells: Registry<Bell>) {
    loop {
        for name in (1..10).map(|door| format!("door-{door}")) {
            let Ok(bell) = bells.get_or_register(&name, &0).await else { continue };
            eprintln!("{bell} rang {:?}", bell.ask(1).await);
        }
        eprintln!("{} bells heard the broadcast", workers.group::<Bell>("bells").tell_everyone(&0).await.len());
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

fn main() -> ExitCode {
    let node = Node::builder().workers(|node| async move {
        let (fleet, store) = (node.fleet(), node.state_store("bells")?);
        let workers = Workers::builder().fleet(fleet).kind::<Bell>().start().await?;
        let bells = workers.registry(fleet, "bells").state_store(store).await?;
        tokio::spawn(ring(workers.clone(), bells));
        Ok(workers)
    });
    node.main()
}
