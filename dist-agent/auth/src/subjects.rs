//! Keeps the users of different issuers apart. A user's *subject* is the signer's `subject_prefix`, followed by the
//! token's claim `sub`. Signers with the same prefix share their users.

use super::Clients;
use super::signer::Signer;

pub(super) const MAX_SUBJECT_BYTES: usize = 256;

/// Fails if `signer` lacks a prefix, although another signer has one, or has another issuer.
pub(super) fn check_prefix(clients: &Clients, signer: &Signer) -> Result<(), String> {
    if signer.rules.subject_prefix.is_some() {
        return Ok(());
    }
    let differs = |other: &Signer| other.rules.subject_prefix.is_some() || other.issuer() != signer.issuer();
    let Some(other) = clients.signers.values().filter(|other| differs(other)).map(|other| &other.name).min() else {
        return Ok(());
    };
    Err(format!(
        "it needs a `subject_prefix`, because the signer {other:?} may give the same `sub` to another person. Add a \
         text such as `subject_prefix = \"web:\"`. If its users already have agents, add `subject_prefix = \"\"`, \
         which keeps their subjects"
    ))
}

/// Returns the subject of a token that `signer` has verified. The longest prefix of a subject decides its signers.
pub(super) fn subject_of(clients: &Clients, signer: &Signer, sub: &str) -> Result<String, String> {
    let prefix = signer.subject_prefix();
    let (bytes, most) = (sub.len(), MAX_SUBJECT_BYTES.saturating_sub(prefix.len()));
    if !(1..=most).contains(&bytes) {
        return Err(format!("its `sub` has {bytes} bytes: give an id of 1 to {most} bytes"));
    }
    let subject = [prefix, sub].concat();
    let is_taken = |other: &String| other.len() > prefix.len() && subject.starts_with(other.as_str());
    match clients.subject_prefixes.iter().find(|other| is_taken(other)) {
        Some(other) => {
            Err(format!("its subject begins with {other:?}, another signer's `subject_prefix`: change the id"))
        }
        None => Ok(subject),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::{Duration, SystemTime};

    use super::*;
    use crate::{KeySets, User, sign};

    /// Reads a file with the signers `s0`, `s1` and so on, which have these further settings.
    fn read(settings: &[&str]) -> Result<Clients, String> {
        let mut text = "[[client]]\nname = 'op'\nrole = 'admin'\ncertificate = 'op'\n".to_owned();
        for (at, more) in settings.iter().enumerate() {
            text += &format!("[[signer]]\nname = 's{at}'\nalgorithm = 'HS256'\nsecret = '{at:032}'\n{more}\n");
            text += "own_routes = true\n";
        }
        Clients::read(Path::new("f"), &text, KeySets::default()).map_err(|error| error.to_string())
    }

    const FIRST: &str = "issuer = 'a'\naudience = 'app'";
    const SECOND: &str = "issuer = 'b'\naudience = 'app'";

    #[test]
    fn signers_with_different_issuers_need_a_prefix() {
        let [first, second] = [FIRST, SECOND].map(|signer| format!("{signer}\nsubject_prefix = ''"));
        for settings in [["", ""], [FIRST, FIRST], [first.as_str(), second.as_str()]] {
            assert!(read(&settings).is_ok(), "{settings:?}");
        }
        for settings in [[FIRST, SECOND], ["", FIRST], [first.as_str(), SECOND], ["subject_prefix = 'a:'", ""]] {
            assert!(read(&settings).unwrap_err().contains("needs a `subject_prefix`"), "{settings:?}");
        }
    }

    #[test]
    fn signers_with_different_prefixes_share_no_subject() {
        let [first, second] = [format!("{FIRST}\nsubject_prefix = ''"), format!("{SECOND}\nsubject_prefix = 'b:'")];
        let clients = read(&[first.as_str(), second.as_str(), "subject_prefix = 'web:'"]).unwrap();
        let subject = |signer: &str, sub: &str| subject_of(&clients, &clients.signers[signer], sub);
        assert_eq!([subject("s0", "ann").unwrap(), subject("s1", "ann").unwrap()], ["ann", "b:ann"]);
        assert!(subject("s0", "b:ann").unwrap_err().contains("another signer's"));
        assert_eq!(subject("s1", "web:ann").unwrap(), "b:web:ann");

        let signed = |id: &str| sign(&clients, id, Duration::from_secs(60), &[]);
        let user = User::verify(&clients, &signed("ann").unwrap(), SystemTime::now()).unwrap();
        assert_eq!(user.subject, "web:ann");
        assert!(signed(&user.subject).unwrap_err().to_string().contains("without"));
    }
}
