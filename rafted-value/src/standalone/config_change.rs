//! Changes of a replicated value's settings. Any member accepts these requests.

use std::time::Duration;

use super::{DEFAULT_TIMEOUT, Replica};
use crate::awaited;
use crate::config::GroupConfig;
use crate::error::CommandError;
use crate::value::Value;

/// A change of a group's settings. It is sent when you await it.
pub struct ConfigRequest<V> {
    replica: Replica<V>,
    config: GroupConfig,
    timeout: Duration,
}

impl<V: Value> Replica<V> {
    /// Changes the settings of the whole group. The change is written as one entry of the group's log. The new settings
    /// override those with which the members were started, even after restarts. They also apply to members that join
    /// later. [`Replica::status`] shows the current settings, and [`GroupConfig`] says which settings take effect only
    /// after a restart.
    pub fn change_config(&self, config: GroupConfig) -> ConfigRequest<V> {
        ConfigRequest { replica: self.clone(), config, timeout: DEFAULT_TIMEOUT }
    }
}

impl<V: Value> ConfigRequest<V> {
    /// Sets how long the change may take, including retries (default [`DEFAULT_TIMEOUT`]).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    async fn run(self) -> Result<(), CommandError> {
        let inner = &self.replica.inner;
        inner.check_member()?;
        let send = |id, left| inner.member.client.change_config(&inner.group, &self.config, id, left);
        inner.send_once(None, self.timeout, send).await
    }
}

awaited!(ConfigRequest<V: Value> => Result<(), CommandError>);
