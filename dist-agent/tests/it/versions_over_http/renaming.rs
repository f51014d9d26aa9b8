//! Tests requests between two versions of a module while a field of its state is renamed, as the manual describes.

use dist_agent::errors::UpgradeError;
use dist_agent::wire::{decode_version, encode_version};
use dist_agent::{Agent, AgentError, AgentId, Agents, Outcome, messages, versions};

use super::TIMEOUT;
use crate::decided::lead;
use crate::in_process::{Site, registry, stop_all};

/// Declares a version of the module `account`. `$result` is the type of its replies and answers.
macro_rules! account {
    ($name:ident { $field:ident } -> $result:ty; $($items:tt)*) => {
        messages! { pub struct $name { $field: u32 } }

        impl Agent for $name {
            $($items)*
            const MODULE: &'static str = "account";
            type Command = u32;
            type Reply = $result;
            type Query = ();
            type Answer = $result;

            fn handle_command(_: &AgentId, state: Option<&Self>, more: u32) -> Outcome<Self, $result> {
                let $field = state.map_or(0, |state| state.$field) + more;
                Outcome::set(Self { $field }, $field.into())
            }

            fn handle_query(&self, _: &AgentId, (): ()) -> $result {
                self.$field.into()
            }
        }
    };
}

account!(Before { credits } -> u64; versions!(););
account!(WithOtherResults { credits } -> f64; versions!(););
account!(Renamed { balance } -> u64;
    versions!(2..);

    fn upgrade(version: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
        Ok(Self { balance: decode_version::<Before>(version, bytes)?.credits })
    }

    fn downgrade(&self, version: u32) -> Option<Vec<u8>> {
        encode_version(version, &Before { credits: self.balance })
    }

    fn upgrade_command(version: u32, bytes: &[u8]) -> Result<u32, UpgradeError> {
        decode_version(version, bytes)
    }

    fn downgrade_command(version: u32, command: &u32) -> Option<Vec<u8>> {
        encode_version(version, command)
    }
);

/// Adds 1 to the account, and expects `sum` from each kind of request.
async fn add_and_read<A: Agent<Command = u32, Reply = u64, Query = (), Answer = u64>>(agents: &Agents, sum: u64) {
    let account = agents.agent::<A>("default", "ann").unwrap();
    assert_eq!(account.command(1).timeout(TIMEOUT).await, Ok(sum));
    assert_eq!(account.query(()).await, Ok(sum));
    assert_eq!(account.watch(&()).unwrap().next().await, Ok(Some(sum)));
    let page = agents.query_all::<A>("default", &()).unwrap().next_page().await.unwrap().unwrap();
    assert_eq!(page.rows[0].answer, Ok(sum));
}

#[tokio::test(start_paused = true)]
async fn replies_and_answers_cross_a_rename_if_their_types_are_unchanged() {
    let site = Site::new(3, 1);
    let nodes = site.start_all(|at| if at == 0 { registry::<Renamed>() } else { registry::<Before>() }).await;
    for (leader, sum) in [(1, 0), (0, 2)] {
        lead(&nodes, leader).await;
        add_and_read::<Before>(&nodes[2].agents, sum + 1).await;
        add_and_read::<Renamed>(&nodes[0].agents, sum + 2).await;
    }
    // Both result types have 8 bytes, so only their fingerprints keep the caller from reading a wrong number.
    let other = nodes[2].agents.agent::<WithOtherResults>("default", "ann").unwrap();
    assert!(matches!(other.command(1).await, Err(AgentError::Unknown { .. })));
    let refused = other.query(()).await.unwrap_err().to_string();
    assert!(refused.contains("version 1 here, but version 2"), "{refused}");
    stop_all(nodes).await;
}
