//! The rights of end users to agents. A token lists them, or its signer grants them to every user.
//!
//! A signer's key or prefix may be a *template*: a head, `{sub}`, and a tail. Within one module, each key that a
//! template covers must belong to a single subject. So the key must show where its subject begins, which
//! [`check_grants`] ensures, and where it ends, which [`grants_of`] ensures.

use dist_agent_core::id::{AgentId, check_name};
use serde::{Deserialize, Serialize};

const SUBJECT: &str = "{sub}";

/// The rights to one agent, or to all agents whose keys have a prefix.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Grant {
    pub(super) quota: String,
    pub(super) module: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) prefix: Option<String>,
    #[serde(default)]
    pub(super) commands: Vec<String>,
    #[serde(default)]
    pub(super) queries: Vec<String>,
    #[serde(default)]
    pub(super) listen: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) watch: bool,
}

impl Grant {
    pub(super) fn has_key_or_prefix(&self) -> bool {
        self.key.is_some() != self.prefix.is_some()
    }

    pub(super) fn covers(&self, id: &AgentId) -> bool {
        self.quota == id.quota() && self.module == id.module() && self.covers_key(id.key())
    }

    fn covers_key(&self, key: &str) -> bool {
        self.is_prefix_of(key) || self.key.as_deref() == Some(key)
    }

    fn is_prefix_of(&self, key: &str) -> bool {
        self.prefix.as_deref().is_some_and(|prefix| key.starts_with(prefix))
    }

    /// The key or the prefix.
    fn text(&self) -> &str {
        self.key.as_deref().or(self.prefix.as_deref()).unwrap_or_default()
    }

    /// The head and the tail, if this is a template.
    fn template(&self) -> Option<(&str, &str)> {
        self.text().split_once(SUBJECT)
    }

    fn shares_module(&self, other: &Self) -> bool {
        self.quota == other.quota && self.module == other.module
    }

    /// Inserts the subject as plain text. `all` has the signer's grants, including this one.
    fn filled(&self, subject: &str, all: &[Self]) -> Result<Self, String> {
        let mut own = self.clone();
        let Some((head, tail)) = self.template() else { return Ok(own) };
        let field = if self.key.is_some() { &mut own.key } else { &mut own.prefix };
        *field = Some([head, subject, tail].concat());
        let separator = tail.chars().next().filter(|separator| subject.contains(*separator));
        let text = self.text();
        for other in all.iter().filter(|other| self.shares_module(other)) {
            if let Some((other_head, other_tail)) = other.template() {
                let needs_separator = self.prefix.is_some() || (other_head == head && other_tail != tail);
                if let Some(separator) = separator.filter(|_| needs_separator) {
                    return Err(format!(
                        "its `sub` contains {separator:?}, so the grant {text:?} could reach another user's agents: \
                         follow {SUBJECT} with a character that no subject contains"
                    ));
                }
            } else if !other.is_prefix_of(head) && (own.covers_key(other.text()) || other.covers_key(own.text())) {
                return Err(format!(
                    "with its `sub`, the grant {text:?} would reach {:?}, which all users share: begin the users' \
                     keys with other text, as in \"user/{SUBJECT}\"",
                    other.text()
                ));
            }
        }
        Ok(own)
    }
}

/// Checks the `grants` of a signer.
pub(super) fn check_grants(grants: &[Grant]) -> Result<(), String> {
    for grant in grants {
        check_name("quota", &grant.quota).map_err(|error| error.to_string())?;
        check_name("module", &grant.module).map_err(|error| error.to_string())?;
        if !grant.has_key_or_prefix() {
            return Err("each item of `grants` must have either a `key` or a `prefix`".into());
        }
        let text = grant.text();
        if text.replacen(SUBJECT, "", 1).contains(['{', '}']) {
            return Err(format!("the grant {text:?} may contain {SUBJECT} once: remove the other braces"));
        }
        let Some((head, tail)) = grant.template() else { continue };
        if grant.prefix.is_some() && tail.is_empty() {
            return Err(format!("the prefix {text:?} would give \"ann\" the agents of \"anna\": write \"{text}/\""));
        }
        let extends_head =
            |other: &Grant| other.template().is_some_and(|(its, _)| its != head && its.starts_with(head));
        if let Some(other) = grants.iter().find(|other| grant.shares_module(other) && extends_head(other)) {
            return Err(format!(
                "the grants {text:?} and {:?} could give two users the same agent: begin them with different words, \
                 as in \"user/{SUBJECT}\" and \"cart/{SUBJECT}\"",
                other.text()
            ));
        }
    }
    Ok(())
}

/// Returns the rights that a signer's `grants` give to one user. Fails if the subject would widen one of them.
pub(super) fn grants_of(subject: &str, grants: &[Grant]) -> Result<Vec<Grant>, String> {
    grants.iter().map(|grant| grant.filled(subject, grants)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A text that ends with `…` is a prefix.
    fn parse(texts: &str) -> Vec<Grant> {
        let grant = |text: &str| {
            let prefix = text.strip_suffix('…').map(str::to_owned);
            let key = prefix.is_none().then(|| text.to_owned());
            Grant { quota: "q".into(), module: "m".into(), key, prefix, ..Grant::default() }
        };
        texts.split(' ').map(grant).collect()
    }

    #[test]
    fn a_subject_is_plain_text_or_is_refused() {
        for subject in ["auth0|123", "*", "a/b", "{", "{sub}", "..", "%2F", "zoë"] {
            let own = grants_of(subject, &parse("{sub} …")).unwrap().remove(0);
            assert_eq!((own.key.as_deref(), own.prefix.as_deref()), (Some(subject), None));
        }
        let table = [
            ("{sub}/…", "auth0|123", true),
            ("{sub}/…", "ann/x", false),
            ("{sub}-cart", "0a-1b", true),
            ("{sub} {sub}-cart", "ann-cart", false),
            ("{sub} lobby", "lobby", false),
            ("{sub} public/…", "public/news", false),
            ("{sub}/… shop/news", "shop", false),
            ("user/{sub} user/… lobby", "lobby", true),
        ];
        for (texts, subject, is_accepted) in table {
            assert_eq!(grants_of(subject, &parse(texts)).is_ok(), is_accepted, "{texts}: {subject}");
        }
        for texts in ["{sub}…", "{user}", "{sub}/{sub}", "{sub} cart-{sub}"] {
            assert!(check_grants(&parse(texts)).is_err(), "{texts}");
        }
    }

    #[test]
    fn accepted_templates_never_give_two_subjects_the_same_key() {
        let tails = ["", "…", "/", "/…", "/a", "//…", "a…"];
        let templates = ["", "a", "a/", "/"].map(|head| tails.map(|tail| [head, SUBJECT, tail].concat())).concat();
        let subjects = ["a", "b", "/", "aa", "ab", "ba", "b/", "/b", "a/b", "b/a", "b//"];
        let mut compared = 0;
        for texts in templates.iter().flat_map(|one| templates.iter().map(move |other| format!("{one} {other}"))) {
            let grants = parse(&texts);
            if check_grants(&grants).is_err() {
                continue;
            }
            let users: Vec<_> = subjects.iter().filter_map(|subject| grants_of(subject, &grants).ok()).collect();
            for own in users.iter().flatten() {
                let owners = users.iter().filter(|rights| rights.iter().any(|right| right.covers_key(own.text())));
                assert_eq!(owners.count(), 1, "{texts}: {own:?}");
                compared += 1;
            }
        }
        assert!(compared > 1_000, "{compared}");
    }
}
