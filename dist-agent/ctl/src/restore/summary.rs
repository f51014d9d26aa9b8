//! Words the result of a restore.

use dist_agent_backup::restore::{Effects, Ending, Only, Report};
use dist_agent_backup::{Counts, time_text};
use serde_json::json;

use crate::{Answer, CtlError};

/// An error message names this many items that have failed for the same reason.
const MAX_ITEMS_PER_REASON: usize = 5;

const STILL_BLOCKED: &str = "clients are still blocked: `ctl status` names the restore for which they wait. To let them \
    in with the data that the cluster has now, run `ctl restore --end`\n";

const INCOMPLETE: &str = "clients are still blocked, and the restored timers and effects wait for up to a day: correct \
    the cause, and restore again. To do without the failed items, run `ctl restore --end`, and then restore again \
    without --block-clients\n";

const EARLIER_LETTERS: &str = "if an earlier restore has left letters in agents that this one has not written, that \
    command sends them, too. To list them first, omit --send\n";

const DRILL: &str = "this is a drill: timers, tasks and sinks wait until the nodes start without --drill\n";

const NO_DRILL: &str = "the restored timers now fire, and may start tasks and call sinks again. If this is only a \
    drill, stop the nodes, and start them with --drill\n";

/// The answer of a check or a dry run.
pub(super) fn checked(Report { moment, restored: restorable, expired, failed, .. }: Report) -> Answer {
    let (moment, failed) = (moment.map(time_text), failed.into_list());
    let json = json!({"restorable": restorable, "expired": expired, "failed": failed, "moment": moment});
    let when = moment.map(|time| format!(", as they were at {time}")).unwrap_or_default();
    let text = format!("{} can be restored{when}\n{}", restorable.text(), expired_text(expired));
    let failure = (!failed.is_empty()).then(|| CtlError::NotRestorable(failures_text(&failed)));
    Answer { json, text, failure }
}

pub(super) fn restored(report: Report, only: &Only) -> Answer {
    let Report { moment, restored, kept, expired, failed, histories, effects, ending, is_drill } = report;
    let failed = failed.into_list();
    let json = json!({
        "restored": restored, "kept": kept, "expired": expired, "failed": failed, "moment": moment.map(time_text),
        "effects_sent": effects.are_commands_sent, "dead_letters": effects.letters, "histories": histories,
        "drill": is_drill,
    });
    let mut text = format!("{} are restored\n{}", restored.text(), expired_text(expired));
    text.extend(histories.iter().map(|line| format!("{line}\n")));
    if kept != Counts::default() {
        text += &format!("{} already existed and were kept: use --replace to overwrite them\n", kept.text());
    }
    let was_new = kept == Counts::default() && effects.reason.is_none() && matches!(ending, Ending::Unblocked);
    text += &effects_text(&effects, only, was_new);
    text += match (is_drill, effects.were_released && only.is_whole()) {
        (true, _) => DRILL,
        (false, true) => NO_DRILL,
        (false, false) => "",
    };
    let mut failure = (!failed.is_empty()).then(|| CtlError::NotRestored(failures_text(&failed)));
    match ending {
        Ending::NeverBlocked => {}
        Ending::Unblocked => text += "clients can write again\n",
        Ending::StillBlocked => text += STILL_BLOCKED,
        Ending::Incomplete => text += INCOMPLETE,
        Ending::Unknown(error) => failure = failure.or(Some(error.into())),
    }
    Answer { json, text, failure }
}

fn effects_text(effects: &Effects, only: &Only, was_new: bool) -> String {
    let mut text = match (effects.reason, effects.are_commands_sent) {
        (Some(reason), _) => format!(
            "{reason}, so the pending commands of restored agents are now dead letters: see `ctl dead-letters QUOTA`\n"
        ),
        (None, Some(_)) => "commands between agents that were under way at the backup now continue\n".to_owned(),
        (None, None) => String::new(),
    };
    let commands = send_commands(only);
    if effects.letters > 0 {
        text += &format!(
            "pending tasks and other effects that now wait as dead letters, because they may have run since the \
             backup: {}. To send exactly these, run {commands}\n",
            effects.letters
        );
    } else if effects.may_have_more_letters {
        text += &format!("if pending effects from this backup wait as dead letters, send them with {commands}\n");
    }
    if !was_new && (effects.letters > 0 || effects.may_have_more_letters) {
        text += EARLIER_LETTERS;
    }
    text
}

fn send_commands(only: &Only) -> String {
    let command = |path: &str| {
        let is_plain = |word: &str| word.chars().all(|it| it.is_ascii_alphanumeric() || "_-.:/@".contains(it));
        let quoted =
            |word: &str| if is_plain(word) { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) };
        let words = Vec::from_iter(path.splitn(3, '/').filter(|word| !word.is_empty()));
        let separator = words.iter().any(|word| word.starts_with('-')).then(|| "--".to_owned());
        let arguments = separator.into_iter().chain(words.into_iter().map(quoted)).map(|word| format!(" {word}"));
        format!("`ctl dead-letters --restored --send{}`", String::from_iter(arguments))
    };
    if only.is_whole() { command("") } else { Vec::from_iter(only.paths().map(command)).join(", ") }
}

/// Returns one line for each reason. Failures have the form `item: reason`. Other texts are kept as they are.
fn failures_text(failed: &[String]) -> String {
    let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
    for failure in failed {
        let (item, reason) = failure.split_at(failure.find(": ").unwrap_or(0));
        match groups.iter_mut().find(|group| group.0 == reason) {
            Some((_, items)) => items.push(item),
            None => groups.push((reason, vec![item])),
        }
    }
    let lines = groups.iter().map(|(reason, items)| {
        let (named, others) = items.split_at(items.len().min(MAX_ITEMS_PER_REASON));
        match others.len() {
            0 => format!("{}{reason}", named.join(", ")),
            more => format!("{} and {more} more (see --output json){reason}", named.join(", ")),
        }
    });
    Vec::from_iter(lines).join("\n")
}

fn expired_text(keys: u64) -> String {
    if keys == 0 { String::new() } else { format!("{keys} keys have expired since the backup, and are left out\n") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_grouped_by_their_reason() {
        let mut failed = Vec::from_iter((0..130).map(|key| format!("{key}: no module: add it")));
        failed.extend(["big: too large", "and 7 more"].map(String::from));
        let expected = "0, 1, 2, 3, 4 and 125 more (see --output json): no module: add it\nbig: too large\nand 7 more";
        assert_eq!(failures_text(&failed), expected);
    }

    #[test]
    fn the_command_for_the_letters_covers_only_the_restored_part() {
        let command = |paths: &[&str]| {
            let paths = Vec::from_iter(paths.iter().map(|path| path.to_string()));
            send_commands(&Only::new(&paths, &[]).unwrap())
        };
        assert_eq!(command(&[]), "`ctl dead-letters --restored --send`");
        assert_eq!(
            command(&["a", "b/cart/-it's/$x"]),
            r"`ctl dead-letters --restored --send a`, `ctl dead-letters --restored --send -- b cart '-it'\''s/$x'`"
        );
    }
}
