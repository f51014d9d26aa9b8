//! Restores the pages of a keyspace whose values have a type of the user's program. Like plain keys, the values are
//! added to an existing keyspace.

use std::fmt::Display;
use std::time::Duration;

use dist_agent_api::bodies::RestoreCounts;
use dist_agent_core::node_support::http_error::ApiError;
use raft_kv::{Kv, KvError, Policy};

/// Reports whether a page with this many items can be restored.
pub(super) fn check(kv: &Kv, keyspace: &str, page: &[u8], items: u64) -> RestoreCounts {
    match kv.check_page(page) {
        Err(error) => refused(keyspace, &error),
        _ => RestoreCounts { restored: items, ..RestoreCounts::default() },
    }
}

pub(super) async fn restore(
    kv: &Kv,
    keyspace: &str,
    page: &[u8],
    replace: bool,
    timeout: Duration,
) -> Result<RestoreCounts, ApiError> {
    let page = match kv.check_page(page) {
        Ok(page) => page,
        Err(error) => return Ok(refused(keyspace, &error)),
    };
    let counts = match page.policy.clone() {
        Some(policy) => create(kv, (keyspace, page.type_name.as_str()), policy, replace, timeout).await,
        None => kv.import_page(keyspace, &page, replace, timeout).await.map(|done| {
            let failed = done.failed.iter().map(|reason| format!("{keyspace}: {reason}")).collect();
            RestoreCounts { restored: done.restored, kept: done.kept, failed, ..RestoreCounts::default() }
        }),
    };
    match counts {
        // A retry would not help, and the other keyspaces can still be restored.
        Err(error @ (KvError::WrongType { .. } | KvError::KeyspaceNotFound { .. })) => Ok(refused(keyspace, &error)),
        counts => Ok(counts?),
    }
}

async fn create(
    kv: &Kv,
    (name, type_name): (&str, &str),
    policy: Policy,
    replace: bool,
    timeout: Duration,
) -> Result<RestoreCounts, KvError> {
    let created = match replace {
        true => kv.put_keyspace(name, type_name, policy).timeout(timeout).await.map(drop),
        false => kv.create_keyspace_of_type(name, type_name, policy).timeout(timeout).await,
    };
    match created {
        Ok(()) => Ok(RestoreCounts { restored: 1, ..RestoreCounts::default() }),
        Err(KvError::AlreadyExists { .. } | KvError::FixedShards { .. }) => {
            Ok(RestoreCounts { kept: 1, ..RestoreCounts::default() })
        }
        Err(error) => Err(error),
    }
}

fn refused(keyspace: &str, reason: &dyn Display) -> RestoreCounts {
    RestoreCounts { failed: vec![format!("{keyspace}: {reason}")], ..RestoreCounts::default() }
}
