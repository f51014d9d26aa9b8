//! Checks changes of the group's settings. Each requested change gets a number, and the new settings encode that
//! number. At the end, the group must have the settings of the last change that took effect. If several changes were
//! concurrent, any of them may be the last.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::config::GroupConfig;

/// A change's number is encoded as `max_queued_commands = BASE + number`. `BASE` is so large that the group never has
/// that many queued commands.
const BASE: usize = 100_000;

/// The requested changes. Their times come from a logical clock, which counts the invocations and answers of all
/// clients.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    changes: BTreeMap<u64, ConfigChange>,
}

#[derive(Debug, Default)]
struct ConfigChange {
    from: u64,
    /// When a client learned that the change was made.
    made: Option<u64>,
    refused: bool,
}

/// Returns the settings for the change with this number.
pub(crate) fn numbered(number: u64) -> GroupConfig {
    let [heartbeat, min, max] = [[50, 150, 300], [30, 100, 200], [60, 200, 400]][(number % 3) as usize];
    let ms = Duration::from_millis;
    let config = GroupConfig::default().with_max_queued_commands(BASE + number as usize).unwrap();
    let config = config.with_timing(ms(heartbeat), ms(min), ms(max)).unwrap();
    config.with_snapshot_after_entries(10 + number * 37 % 70).unwrap()
}

/// Returns the number of the change that set `config`, or 0 for the initial settings.
pub(crate) fn number(config: &GroupConfig) -> u64 {
    config.max_queued_commands().saturating_sub(BASE) as u64
}

impl Settings {
    /// Records that a client requests a change of the settings, and returns the change's number.
    pub(crate) fn ask(&mut self, moment: u64) -> u64 {
        let number = self.changes.len() as u64 + 1;
        self.changes.insert(number, ConfigChange { from: moment, ..ConfigChange::default() });
        number
    }

    /// Records the answer to a client's request.
    pub(crate) fn answer(&mut self, number: u64, made: bool, refused: bool, moment: u64) {
        let asked = self.changes.entry(number).or_default();
        (asked.made, asked.refused) = (made.then_some(moment), refused);
    }

    /// Checks the group's final settings, which come from change `number`. The check fails if that change was refused
    /// or never requested. It also fails if a later change should have replaced these settings. A change counts as
    /// later if it was requested after change `number` was acknowledged, and was then acknowledged, too.
    pub(crate) fn check(&self, number: u64) -> Result<(), String> {
        let found = self.changes.get(&number);
        if found.is_none_or(|found| found.refused) && number != 0 {
            return Err(format!("settings {number} were refused or never requested: {found:?}"));
        }
        let made_at = if number == 0 { Some(0) } else { found.and_then(|found| found.made) };
        let replaced =
            |asked: &&ConfigChange| asked.made.is_some() && made_at.is_some_and(|made_at| made_at < asked.from);
        match self.changes.values().find(replaced) {
            Some(later) => Err(format!("the group has settings {number} ({found:?}), but {later:?} was made later")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_are_those_of_a_change_that_no_later_one_replaced() {
        let mut settings = Settings::default();
        assert!(settings.check(0).is_ok());
        assert_eq!((settings.ask(1), settings.ask(2)), (1, 2));
        settings.answer(1, true, false, 3);
        assert!(settings.check(0).is_err(), "change 1 must not be lost");
        assert!(settings.check(1).is_ok() && settings.check(2).is_ok(), "change 2 is in flight");
        settings.answer(2, true, false, 4);
        assert!(settings.check(1).is_ok() && settings.check(2).is_ok(), "changes 1 and 2 were concurrent");
        assert_eq!(settings.ask(5), 3);
        settings.answer(3, false, true, 6);
        assert!(settings.check(3).is_err(), "change 3 was refused");
        assert_eq!(settings.ask(7), 4);
        settings.answer(4, true, false, 8);
        assert!(settings.check(2).is_err(), "change 4 must not be lost");
        assert!(settings.check(4).is_ok() && settings.check(5).is_err());
        assert_eq!([0, 7].map(|number_of| number(&numbered(number_of))), [0, 7]);
        assert_eq!(number(&GroupConfig::default()), 0);
    }
}
