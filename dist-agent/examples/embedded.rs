//! Runs agents inside your own program, without HTTP. The example starts three nodes in one process and shuts one node
//! down. The other two keep serving the agent.
//!
//! ```text
//! cargo run -p dist-agent --example embedded
//! ```

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use dist_agent::{Agents, Identity};

use self::counter::Counter;

const TIMEOUT: Duration = Duration::from_secs(5);

#[dist_agent::agent("counter")]
mod counter {
    #[derive(Default)]
    pub struct Counter {
        value: i64,
    }

    impl Counter {
        pub fn add(&mut self, amount: i64) -> i64 {
            self.value += amount;
            self.value
        }

        pub fn value(&self) -> i64 {
            self.value
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let members = [7101, 7102, 7103].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    // Create the certificates in memory. Nodes on separate machines would load them from files, with `Identity::load`.
    let authority = Identity::in_memory_ca()?;
    let node = |name: &str, listen| {
        let builder =
            Agents::builder(name).in_memory().listen(listen).identity(authority.issue(name)?).agent::<Counter>();
        Ok::<_, Box<dyn std::error::Error>>(members.into_iter().fold(builder, |builder, at| builder.initial_member(at)))
    };
    let (n1, n2, n3) = tokio::try_join!(
        node("n1", members[0])?.start(),
        node("n2", members[1])?.start(),
        node("n3", members[2])?.start(),
    )?;
    println!("3 nodes have formed a cluster");

    n1.quotas().put("acme", Some(100), TIMEOUT).await?;
    println!("n1 adds 1: {}", n1.get::<Counter>("acme", "visits")?.add(1).await?);
    n1.shutdown().await;
    println!("n1 has shut down");
    println!("n2 adds 1: {}", n2.get::<Counter>("acme", "visits")?.add(1).await?);
    println!("n3 reads:  {}", n3.get::<Counter>("acme", "visits")?.value().await?);
    tokio::join!(n2.shutdown(), n3.shutdown());
    Ok(())
}
