//! Words the result of a restore.

use dist_agent_api::bodies::RestoreState;
use dist_agent_api::time::time_text;
use dist_agent_backup::Counts;
use dist_agent_backup::restore::{Effects, Ending, Only, Report};
use serde_json::json;

use crate::{Answer, CtlError};

/// An error message names this many items that have failed for the same reason.
const MAX_ITEMS_PER_REASON: usize = 5;

const STILL_BLOCKED: &str = "clients are still blocked: `ctl status` names the restore for which they wait. To let them \
    in with the data that the cluster has now, run `ctl restore --end`\n";

const INCOMPLETE: &str = "clients are still blocked, and the restored timers and effects wait for up to a day: correct \
    the cause, and restore again. To do without the failed items, run `ctl restore --end`, and then restore again \
    with --keep-existing\n";

const ENDED: &str = "the cluster waits for no restore, and clients can write\nif a restore was unfinished, the timers \
    and effects of its agents wait until you repeat it with --keep-existing, or for up to a day\n";

const EARLIER_LETTERS: &str = "until the upgrade is finalized, that command also sends the letters that earlier \
    restores have left. To list them first, omit --send\n";

const DRILL: &str = "the cluster is in a drill: timers, effects and tasks wait. Only if it replaces the cluster that \
    wrote the backup, run `ctl restore --go-live`\n";

const LIVE: &str = "the cluster is live: timers, effects and tasks run\n";

const NOT_FINISHED: &str = "the cluster is in no drill: its timers, effects and tasks run when the restore has ended\n";

/// The last line after a restore.
pub(super) fn state_after(report: &Report) -> &'static str {
    match report.ending {
        _ if report.is_drill => DRILL,
        Ending::Incomplete => NOT_FINISHED,
        _ => LIVE,
    }
}

/// The text after `--end` or `--go-live` alone.
pub(super) fn without_backup(state: &RestoreState, has_ended: bool) -> String {
    let clients = match (state.clients_blocked, has_ended) {
        (true, _) => STILL_BLOCKED,
        (false, true) => ENDED,
        (false, false) => "",
    };
    [clients, if state.drill { DRILL } else { LIVE }].concat()
}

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
    let Report { moment, restored, kept, expired, failed, histories, effects, ending, is_drill, id } = report;
    let failed = failed.into_list();
    let json = json!({
        "restored": restored, "kept": kept, "expired": expired, "failed": failed, "moment": moment.map(time_text),
        "effects_sent": effects.are_commands_sent, "dead_letters": effects.letters, "histories": histories,
        "drill": is_drill, "restore_id": id,
    });
    let mut text = format!("{} are restored\n{}", restored.text(), expired_text(expired));
    text.extend(histories.iter().map(|line| format!("{line}\n")));
    if kept != Counts::default() {
        text += &format!("{} already existed and were kept: use --replace to overwrite them\n", kept.text());
    }
    text += &effects_text(&effects, only, id);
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

fn effects_text(effects: &Effects, only: &Only, id: Option<u32>) -> String {
    let mut text = match (effects.reason, effects.are_commands_sent) {
        (Some(reason), _) => format!(
            "{reason}, so the pending commands of restored agents are now dead letters: see `ctl dead-letters QUOTA`\n"
        ),
        (None, Some(_)) => "commands between agents that were under way at the backup will continue\n".to_owned(),
        (None, None) => String::new(),
    };
    if effects.letters > 0 {
        let commands = send_commands(only, id);
        text += &format!(
            "pending tasks and other effects that now wait as dead letters, because they may have run since the \
             backup: {}. To send these, run {commands}\n",
            effects.letters
        );
        text.extend(id.is_none().then_some(EARLIER_LETTERS));
    } else if effects.may_have_more_letters {
        text += "if pending effects from this backup wait as dead letters, `ctl dead-letters --restored` lists them\n";
    }
    text
}

fn send_commands(only: &Only, id: Option<u32>) -> String {
    if let Some(id) = id {
        return format!("`ctl dead-letters --restored --restore-id {id} --send`");
    }
    // Until all nodes know the ids of restores, only the part can narrow the selection.
    const _: rafted_value::Gate = rafted_value::Gate::new(7);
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
            send_commands(&Only::new(&paths, &[]).unwrap(), None)
        };
        assert_eq!(command(&[]), "`ctl dead-letters --restored --send`");
        assert_eq!(
            command(&["a", "b/cart/-it's/$x"]),
            r"`ctl dead-letters --restored --send a`, `ctl dead-letters --restored --send -- b cart '-it'\''s/$x'`"
        );
    }
}
