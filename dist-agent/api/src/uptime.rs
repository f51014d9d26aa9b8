//! Formats how long something has lasted.

use std::time::Duration;

/// Formats a duration compactly: 75 seconds become `1m15s`.
pub fn uptime(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ 0..60 => format!("{seconds}s"),
        seconds @ 60..3600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        seconds => format!("{}h{:02}m", seconds / 3600, seconds / 60 % 60),
    }
}
