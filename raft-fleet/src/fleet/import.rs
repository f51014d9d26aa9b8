//! Adds a group from an export. `groups/imports.rs` describes the steps.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rafted_value::Value;
use rafted_value::blocks::Source;
use rafted_value::encoded::ExportedValue;
use rafted_value::error::UnknownOutcome;
use tokio::io::AsyncRead;
use tokio::time::Instant;

use super::{ADMIN_TIMEOUT, Fleet, check_name, group_command, settled};
use crate::cluster::imports::ImportSource;
use crate::cluster::{Cluster, Command, GroupRecord};
use crate::error::{GroupError, ImportError};
use crate::import_state::Offer;
use crate::node_context::Node;

/// The pause before an import tries again to add its group.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

impl Fleet {
    /// Adds a group with a value of any size from [`Group::export`](crate::Group::export), or from the export of a
    /// standalone group. Returns when the value is durable on a majority of the replicas. Until then, the group serves
    /// no request. An existing group is never replaced.
    ///
    /// The whole input is read into memory and checked first. An older version of the type is converted. The new group
    /// runs a command again if you retry one that the old group has run.
    ///
    /// The transfer has no timeout. If you drop the future, or this node stops, the cluster either completes the group
    /// or removes it. If a removed group of this name is still being deleted, the call waits for up to 20 s.
    pub async fn import_group<V: Value>(
        &self,
        name: &str,
        replicas: u32,
        mut input: impl AsyncRead + Unpin + Send,
    ) -> Result<(), ImportError> {
        self.import(name, self.inner.types.name_of::<V>()?, replicas, &mut input).await
    }

    fn import<'a>(
        &'a self,
        name: &'a str,
        type_name: &'a str,
        replicas: u32,
        input: Source<'a>,
    ) -> BoxFuture<'a, Result<(), ImportError>> {
        async move {
            check_name(name)?;
            if replicas == 0 {
                return Err(GroupError::NoReplicas.into());
            }
            let exported = ExportedValue::read(input, self.inner.types.factories[type_name].clone()).await?;
            let deadline = Instant::now() + ADMIN_TIMEOUT;
            loop {
                match try_import(self.node(), name, type_name, replicas, exported.clone()).await {
                    Err(ImportError::Group(GroupError::CleanupOngoing { .. } | GroupError::TooManyWaiting { .. }))
                        if Instant::now() < deadline =>
                    {
                        tokio::time::sleep(RETRY_PAUSE).await
                    }
                    outcome => return outcome,
                }
            }
        }
        .boxed()
    }
}

async fn try_import(
    node: &Node,
    name: &str,
    type_name: &str,
    replicas: u32,
    exported: ExportedValue,
) -> Result<(), ImportError> {
    let offer = node.imports.offer(exported);
    let value = Some(ImportSource { node: node.name.to_string(), id: offer.id }.to_value());
    let add = Command::AddGroup { group: name.to_owned(), type_name: type_name.to_owned(), replicas, value };
    let added_at = group_command(node, name, add).await?;
    loop {
        tokio::select! {
            outcome = node.view.wait(|cluster| outcome_of(cluster, name, added_at, &offer)) => return outcome,
            failure = node.failed() => {
                return Err(GroupError::Unknown(UnknownOutcome::Interrupted(failure.to_string())).into());
            }
            () = tokio::time::sleep(ADMIN_TIMEOUT) => {
                tracing::warn!(group = name, "import waits until a majority of the replicas has stored the value");
            }
        }
    }
}

/// Returns `None` until the group runs or is removed.
fn outcome_of(cluster: &Cluster, name: &str, added_at: u64, offer: &Offer<'_>) -> Option<Result<(), ImportError>> {
    let has_offer = |group: &GroupRecord| {
        offer.incarnation() == Some(group.recovery.as_ref().map_or(group.incarnation, |recovery| recovery.ended))
    };
    match settled(cluster, name, added_at)? {
        // After a cancellation, another caller may have added a group of the same name.
        Ok(()) if cluster.group(name).is_some_and(has_offer) => Some(Ok(())),
        Err(GroupError::TypeMissing { type_name, nodes, .. }) => {
            offer.fail(format!("the nodes {} have not registered the type {type_name}", nodes.join(", ")));
            None
        }
        _ => {
            let reason = offer.failure().unwrap_or_else(|| "this node was cut off, or the group was removed".into());
            Some(Err(ImportError::Cancelled { name: name.to_owned(), reason }))
        }
    }
}
