//! Tests the manual's recipe for unique values. The two agents are copied from `docs/build/searching.md`.

use std::time::Duration;

use dist_agent::Agents;
use dist_agent::errors::ErrorCode;
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use futures_util::StreamExt as _;
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;

use crate::in_process::{Node, Site, eventually, registry, stop_all};

#[dist_agent::agent("email")]
mod email {
    pub struct Email {
        owner: String,
    }

    impl Email {
        #[internal]
        pub fn claim(owner: String) -> Self {
            Self { owner }
        }

        #[internal]
        pub fn release(&mut self, cx: &mut dist_agent::Context<Self>, owner: String) {
            if self.owner == owner {
                cx.erase();
            }
        }

        pub fn owner(&self) -> String {
            self.owner.clone()
        }
    }
}

#[dist_agent::agent("user")]
mod user {
    use super::Email;
    use dist_agent::Context;

    #[derive(Default)]
    pub struct User {
        email: Option<String>,
    }

    impl User {
        pub fn change_email(&mut self, cx: &mut Context<Self>, address: String) {
            let new = address.trim().to_lowercase();
            if let Some(old) = self.email.replace(new.clone()) {
                cx.to::<Email>(&old).release(cx.id().key().into()).atomic();
            }
            cx.to::<Email>(&new).claim(cx.id().key().into()).atomic();
        }

        pub fn email(&self) -> Option<String> {
            self.email.clone()
        }
    }
}

const TIMEOUT: Duration = Duration::from_secs(30);
const USERS: usize = 100;

fn modules() -> Registry {
    let mut modules = registry::<Email>();
    modules.register::<User>().unwrap();
    modules
}

async fn change(agents: &Agents, user: &str, address: &str) -> Result<(), ErrorCode> {
    let user = agents.get::<User>("default", user).unwrap();
    user.change_email(address.to_owned()).timeout(TIMEOUT).await.map_err(|error| error.code())
}

async fn address_of(agents: &Agents, user: &str) -> Option<String> {
    agents.get::<User>("default", user).unwrap().email().timeout(TIMEOUT).optional().await.unwrap().flatten()
}

async fn wait_for_owner(agents: &Agents, address: &str, owner: Option<&str>) {
    let email = agents.get::<Email>("default", address).unwrap();
    let expected = owner.map(str::to_owned).ok_or(ErrorCode::AgentNotFound);
    eventually(address, expected, async || email.owner().await.map_err(|error| error.code())).await;
}

#[test]
fn the_manual_shows_the_tested_code() {
    let folder = std::path::PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap());
    let page = std::fs::read_to_string(folder.join("../docs/build/searching.md")).unwrap();
    // rustfmt adds line breaks and trailing commas.
    let recipe = |text: &str, end: &str| {
        let code = text.split_once("#[dist_agent::agent(\"email\")]").unwrap().1.split_once(end).unwrap().0;
        Vec::from_iter(code.split_whitespace()).join(" ").replace(", }", " }")
    };
    let section = page.split_once("## Unique values").unwrap().1;
    assert_eq!(recipe(section, "fn main"), recipe(include_str!("unique_values.rs"), "const TIMEOUT"));
}

#[tokio::test(start_paused = true)]
async fn a_user_can_return_to_an_earlier_address() {
    let site = Site::new(1, 2);
    let nodes = site.start_all(|_| modules()).await;
    let agents = &nodes[0].agents;
    for address in ["a@x", "b@x", "a@x", "a@x"] {
        change(agents, "ann", address).await.unwrap();
        assert_eq!(address_of(agents, "ann").await.as_deref(), Some(address));
    }
    wait_for_owner(agents, "b@x", None).await;
    for (address, result) in [("b@x", Ok(())), (" A@x", Err(ErrorCode::Refused))] {
        assert_eq!(change(agents, "bob", address).await, result);
        assert_eq!(address_of(agents, "bob").await.as_deref(), Some("b@x"));
    }
    wait_for_owner(agents, "a@x", Some("ann")).await;
    wait_for_owner(agents, "b@x", Some("bob")).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn one_of_a_hundred_users_wins_an_address_while_nodes_crash() {
    let site = Site::new(3, 3).on_disk();
    let mut nodes = site.start_all(|_| modules()).await;
    let client = site.client("app").await;
    let users = Vec::from_iter((0..USERS).map(|number| format!("u{number}")));
    // In each race, the leader of the address's shard crashes when this many changes have been acknowledged.
    for acknowledged in [1, USERS / 2, USERS] {
        let address = format!("{acknowledged}@x");
        wait_for_owner(&nodes[0].agents, &address, None).await;
        let group = nodes[0].kv.shard_of(AGENTS_KEYSPACE, &format!("default/email/{address}")).unwrap();
        let leads = |node: &Node| node.kv.fleet().led_groups().iter().any(|led| *led.name == *group);

        let mut changes: FuturesUnordered<_> = users.iter().map(|user| change(&client, user, &address)).collect();
        let mut all = Vec::new();
        for _ in 0..acknowledged {
            all.extend(changes.next().await);
        }
        eventually("the shard has a leader", true, async || nodes.iter().any(leads)).await;
        let leader = nodes.iter().position(leads).unwrap();
        let ((), replies) = join(nodes.remove(leader).crash(), changes.collect::<Vec<_>>()).await;
        all.extend(replies);
        all.retain(|reply| *reply != Err(ErrorCode::Refused));
        assert_eq!(all, [Ok(())]);
        nodes.insert(leader, site.start(leader, modules()).await.unwrap());

        let mut winners = Vec::new();
        for user in &users {
            if address_of(&client, user).await.as_ref() == Some(&address) {
                winners.push(user.as_str());
            }
        }
        assert_eq!(winners.len(), 1, "{address} belongs to {winners:?}");
        wait_for_owner(&client, &address, Some(winners[0])).await;
    }
    client.shutdown().await;
    stop_all(nodes).await;
}
