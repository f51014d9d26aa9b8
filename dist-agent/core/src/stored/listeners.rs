//! The messages for an agent's listeners, as they are stored.

pub(crate) mod stored_feed;
pub mod feed;

use rafted_value::Context;

use self::feed::{SMALL_MESSAGE_BYTES, Told};
use crate::rules::Rules;

/// Refuses large messages in a log entry of an earlier release's format. That release refuses them, so a replica that
/// runs or replays the handler must do the same.
pub(crate) fn check_format(context: &Context<'_>, messages: &[Told]) -> Result<(), String> {
    match messages.iter().map(|told| told.bytes.len()).find(|bytes| *bytes > SMALL_MESSAGE_BYTES) {
        Some(bytes) if !Rules::of(context).has_large_messages => Err(format!(
            "a message for listeners has {bytes} bytes, and at most {SMALL_MESSAGE_BYTES} are allowed until the \
             upgrade of dist-agent is released: send less, or run `ctl upgrade release`"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_message_is_refused_only_in_the_formats_of_earlier_releases() {
        for (version, bytes, is_allowed) in [(4, 32_768, true), (4, 32_769, false), (5, 32_769, true)] {
            let context = Context::new(rafted_value::LogTime::default(), 1, None).with_version(version);
            let checked = check_format(&context, &[Told { form: 1, bytes: vec![0; bytes] }]);
            assert_eq!(checked.is_ok(), is_allowed, "{bytes} bytes in version {version}");
        }
    }
}
