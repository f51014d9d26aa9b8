//! Changes the settings of a group.

use std::time::Duration;

use futures_util::FutureExt;

use super::UntypedReplica;
use crate::config::GroupConfig;
use crate::replica::proposal::ProposeError;
use crate::sessions::command_envelope::CommandId;
use crate::sessions::encoding::encode_config_change;

impl UntypedReplica {
    /// Proposes new settings for the whole group. Only the leader accepts them. When this call succeeds, the settings
    /// are in effect on this replica, except for those that need a restart (see [`GroupConfig`]). If you retry with the
    /// same `id`, the change is made only once.
    pub fn change_config<'a>(
        &'a self,
        config: &'a GroupConfig,
        id: CommandId,
        timeout: Duration,
    ) -> impl Future<Output = Result<(), ProposeError>> + Send {
        async move { self.propose(encode_config_change(config, id), timeout).await.map(drop) }.boxed()
    }
}
