//! Checks that each cause survives the public error, and the way from a replica to its sender.

use std::time::Duration;

use dist_agent_api::Code;

use super::*;

fn stopped(reason: String) -> RequestError {
    NotHappened::Stopped { group: "g".to_owned(), reason }.into()
}

#[test]
fn each_cause_has_the_same_code_inside_the_crate_and_in_its_public_error() {
    for &(cause, phrase) in ENDINGS {
        let reason = "a message that was reworded:".to_owned();
        let error = match cause {
            Cause::Refused(refusal) => RequestError::refusing(refusal, reason),
            Cause::Held | Cause::IndexBuilding => cause.not_happened(reason),
            Cause::EffectsBeforeErasure => {
                AgentError::Overloaded { reason, retry_after: Duration::ZERO }.because(cause)
            }
            Cause::ReplyGone => AgentError::Unknown { reason }.because(cause),
            _ => AgentError::Malformed { module: "m".to_owned(), reason }.because(cause),
        };
        let public = AgentError::from(error.clone());
        assert!(public.to_string().contains(&format!("reworded: {phrase}")), "{public}");
        assert_eq!((public.code(), Cause::of_public(&public)), (error.code(), Some(cause)), "{public}");
        assert_eq!(AgentError::from(RequestError::from_public(public.clone())), public, "a phrase is written once");
    }
}

#[test]
fn a_code_gives_the_cause_whatever_the_wording_and_users_never_see_it() {
    for &(cause, code) in CODES {
        assert_eq!(stopped(format!("{code}other words")).cause, Some(cause));
        let error = stopped(cause.for_sender("start:".to_owned(), true));
        assert!(error.cause == Some(cause) && !error.to_string().contains(code), "{error}");
    }
    let held = Cause::Held.for_sender("on hold:".to_owned(), true);
    let errors = [RequestError::from_logged_hold(&held).unwrap(), stopped(format!("{}{held}", NotHappened::HELD))];
    assert!(errors.iter().all(|error| error.cause == Some(Cause::Held) && !error.to_string().contains("[cause")));
    assert_eq!(stopped("agent q/m/[cause 1] x: it cannot run".to_owned()).cause, None, "a key chooses no cause");
    assert_eq!(Vec::from_iter(CODES.iter().map(|(_, code)| *code)), ["[cause 1] ", "[cause 2] ", "[cause 3] "]);
}

#[test]
fn an_older_process_sends_and_gets_only_the_phrase() {
    let held = "on hold: end the hold with `ctl upgrade hold --end`, or see `ctl upgrade status`";
    assert_eq!(Cause::Held.for_sender("on hold:".to_owned(), false), held);
    assert_eq!(stopped(held.to_owned()).cause, Some(Cause::Held));
    assert_eq!(RequestError::from_logged_hold(held).map(|error| error.code()), Some(Code::UpgradePending));
    assert_eq!(RequestError::from_logged_hold("see `ctl upgrade status`"), None);
    assert_eq!(stopped("it has stopped".to_owned()).code(), Code::NoLeader);
}

#[test]
fn a_handler_cannot_choose_the_code_of_its_error_by_its_words() {
    let reason = "it exists already: use another key, or end the agent first".to_owned();
    assert_eq!(
        RequestError::from(AgentError::Malformed { module: "m".to_owned(), reason }).code(),
        Code::InvalidRequest
    );
}
