//! Tests that tenants and keyspaces that change after a backup's moment leave no gap in the backup.

use dist_agent_backup::format::Block;
use serde_json::Value;

use super::{TIMEOUT, put_keyspace};
use crate::support::{Client, Cluster, Response, until};

/// Takes a checkpoint, and returns the cursor of its first block.
fn begin(client: &Client) -> String {
    client.get("/v1/backup?moment=true").expect(200).header("next-cursor").unwrap().to_owned()
}

/// Returns the limit of each tenant, and each agent. After an error, returns that response.
fn read(client: &Client, cursor: String) -> Result<Vec<String>, Box<Response>> {
    let (mut next, mut found) = (Some(cursor), Vec::new());
    while let Some(cursor) = next {
        let response = client.get(&format!("/v1/backup?cursor={cursor}"));
        if response.status != 200 {
            return Err(Box::new(response));
        }
        match Block::from_bytes(&response.body).unwrap() {
            Block::Quotas(quotas) => found.extend(quotas.iter().map(|(name, limits)| {
                format!("{name}: {}", serde_json::from_slice::<Value>(limits).unwrap()["limit"])
            })),
            Block::Agents { agents, .. } => found.extend(agents.into_iter().map(|(agent, _)| agent)),
            _ => {}
        }
        next = response.header("next-cursor").map(str::to_owned);
    }
    found.sort();
    Ok(found)
}

#[test]
fn a_backup_has_the_tenants_of_its_moment_with_their_limits_and_agents() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    let create = |tenant: &str, limit: &str, key: &str| {
        client.put_quota(tenant, limit);
        client.post(&format!("/v1/agents/{tenant}/counter/{key}/command"), r#"{"add": 1}"#).expect(200);
    };
    let delete = |tenant: &str| client.delete(&format!("/v1/quotas/{tenant}?with_agents=true")).expect(204);
    ["changed", "deleted", "earlier", "renewed"].into_iter().for_each(|tenant| create(tenant, "7", "a"));
    delete("earlier");
    let cursor = begin(client);
    delete("deleted");
    delete("renewed");
    ["changed", "later", "renewed"].into_iter().for_each(|tenant| create(tenant, "9", "b"));
    let expected = "changed/counter/a, changed: 7, default: null, deleted/counter/a, deleted: 7, renewed/counter/a, \
                    renewed: 7";
    assert_eq!(read(client, cursor).unwrap().join(", "), expected);
}

#[test]
fn a_backup_must_begin_again_if_a_keyspace_is_deleted_before_it_is_read() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    for is_created_again in [false, true] {
        put_keyspace(client, "notes", 1);
        let cursor = begin(client);
        client.delete("/v1/keyspaces/notes").expect(204);
        until(TIMEOUT, "the keyspace is gone", || client.get("/v1/keyspaces/notes").status == 404);
        if is_created_again {
            put_keyspace(client, "notes", 1);
        }
        let error = read(client, cursor).unwrap_err().expect_error(409, "wrong_state").json();
        assert_eq!(error["message"], "a keyspace was deleted during the backup: back up again");
    }
    assert_eq!(read(client, begin(client)).unwrap(), ["default: null"]);
}
