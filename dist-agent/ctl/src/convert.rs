//! `ctl convert`: converts the stored data of modules to their newest versions, and says which attributes may go.

use dist_agent_api::bodies::{Conversion, Convert, OldCount};
use dist_agent_api::routes;
use serde_json::json;

use super::{Answer, Client, CtlError};
use crate::load::counted;
use crate::status_line::{StatusLine, bar};

const BAR_WIDTH: usize = 24;
/// The position at which a pass ends.
const POSITIONS: u64 = 1 << 32;

const BACKUPS: &str = "Earlier backups still have the old versions, so only a program with the attributes can restore \
                       them.\nKeep such a program, and make a new backup now.\n";

pub(super) fn run(client: &Client, module: Option<&str>, check: bool, force: bool) -> Result<Answer, CtlError> {
    client.reach_in_time()?;
    let modules = match module {
        Some(module) => vec![module.to_owned()],
        None => client.ask(&routes::CONVERTIBLE.at(&[]))?.body.modules,
    };
    if modules.is_empty() {
        return Ok(Answer::message("no module has older versions".to_owned()));
    }
    let (mut text, mut json, mut unfinished) = (String::new(), json!({}), Vec::new());
    for module in modules {
        let result = convert(client, Convert { module: module.clone(), check, force, progress: None })?;
        text.push_str(&report(&module, &result, check));
        json[&module] = json!(result);
        if result.failed > 0 || !(check || result.retired) {
            unfinished.push(module);
        }
    }
    text.push_str(if check { "" } else { BACKUPS });
    Ok(Answer { json, text, failure: (!unfinished.is_empty()).then(|| CtlError::NotConverted(unfinished.join(", "))) })
}

fn convert(client: &Client, mut request: Convert) -> Result<Conversion, CtlError> {
    let mut status = StatusLine::new();
    loop {
        let progress = client.ask_with_retries(&routes::CONVERT.at(&[]).json(&request))?;
        if progress.stage == "ended" {
            return Ok(progress);
        }
        if status.is_due() {
            status.draw(&format!("{}: {}", request.module, activity(&progress)));
        }
        request.progress = Some(progress);
    }
}

fn activity(progress: &Conversion) -> String {
    let [found, done] = [&progress.found, &progress.converted].map(|all| all.iter().map(|one| one.count).sum::<u64>());
    let scanned = bar(progress.position, POSITIONS, BAR_WIDTH);
    match (progress.stage.as_str(), progress.pass) {
        ("counting", _) => format!("counting {scanned} {found} old items"),
        ("converting", 1) => format!("converting {} {done} of {found}", bar(done, found, BAR_WIDTH)),
        ("converting", _) => format!("verifying {scanned}"),
        ("replies", _) => format!("counting remembered replies: {}", progress.replies),
        _ => "removing the old data from logs and snapshots".to_owned(),
    }
}

/// Writes a number of items. `kind` is a plural, such as "rows of removed collections".
fn items(count: u64, kind: &str) -> String {
    let one = kind.replace("s of ", " of a ").replace("s and ", " or ");
    counted(count, one.trim_end_matches('s'), kind)
}

fn report(module: &str, result: &Conversion, check: bool) -> String {
    let (newest, counts) = (result.version, if check { &result.found } else { &result.converted });
    let (deleted, converted) = if check { ("found", "found") } else { ("deleted", "converted") };
    let mut lines = Vec::from_iter(counts.iter().map(|OldCount { kind, version, count }| match version {
        0 => format!("{deleted} {}", items(*count, kind)),
        _ => format!("{converted} {} of version {version}", items(*count, kind)),
    }));
    match result.failed {
        0 if counts.is_empty() => lines.push("no agent has old data".to_owned()),
        0 => {}
        failed => lines.push(format!("{} failed", counted(failed, "agent has", "agents have"))),
    }
    if result.messages > 0 {
        lines.push(format!(
            "{} old messages for listeners stay until newer ones replace them. Without the attributes, a listener that \
             has not read them gets `missed`",
            result.messages
        ));
    }
    lines.extend(result.remaining.iter().cloned());
    if result.retired {
        lines.extend([
            format!("The attributes up to version {newest} may go. Delete:"),
            "- each member with `#[removed]`".to_owned(),
            "- each `#[changed]`, and each `#[since]` unless it has a `default` or JSON clients omit its field"
                .to_owned(),
            "- an `impl Upgrade`, with its former code and `version = ..`".to_owned(),
            format!("Write `#[agent({module:?}, oldest = {newest})]`, or `versions!({newest}..)` on the trait."),
            "But keep a `#[changed]` if its field, argument, variant or method has `#[was]`. Without it, JSON with the \
             former name is accepted again, and is not converted."
                .to_owned(),
            "Keep `#[was]` and defaults. Change a shared type only when all its modules are converted.".to_owned(),
            format!("In Python, delete each `Removed` item, `Changed` and `Since`, and set `oldest={newest}`."),
        ]);
    } else if check {
        lines.push(format!("Keep the attributes until `ctl convert {module}` has succeeded."));
    }
    format!("{module} has version {newest}\n  {}\n", lines.join("\n  "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_item_is_singular() {
        assert_eq!(items(1, "timers"), "1 timer");
        assert_eq!(items(1, "rows of removed collections"), "1 row of a removed collection");
        assert_eq!(items(1, "effects and dead letters"), "1 effect or dead letter");
    }

    #[test]
    fn only_a_retired_module_gets_the_line_to_write() {
        let converted = vec![OldCount { kind: "rows".into(), version: 1, count: 7 }];
        for retired in [false, true] {
            let result = Conversion { version: 3, retired, converted: converted.clone(), ..Conversion::default() };
            let text = report("event", &result, false);
            assert!(text.contains("converted 7 rows of version 1"), "{text}");
            assert_eq!(text.contains("#[agent(\"event\", oldest = 3)]"), retired, "{text}");
            assert_eq!(text.contains("keep a `#[changed]` if"), retired, "{text}");
        }
    }
}
