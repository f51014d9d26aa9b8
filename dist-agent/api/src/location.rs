//! URLs and paths that may contain secrets, and how messages show them.

use std::fmt;
use std::ops::Range;
use std::path::Path;

/// A URL, an address or a path as it was given. `Display` and `Debug` replace its secrets with `[hidden]`.
///
/// | given | shown |
/// |---|---|
/// | `https://ann:password@host/hook?key=1` | `https://[hidden]@host/[hidden]` |
/// | `s3://bucket/prefix?key=1` | `s3://bucket/prefix?[hidden]` |
/// | `key:secret@host:/folder` | `[hidden]@host:/folder` |
/// | several lines, which are a file's content in place of its path | `[hidden]` |
///
/// The text may be malformed, because errors show such texts. If its parts are ambiguous, only its scheme is shown.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Location(String);

impl Location {
    /// The text that is shown in place of a secret.
    pub const HIDDEN: &str = "[hidden]";

    /// A shorter part of a location, such as `v1`, is too common in ordinary text to be removed from it.
    pub const MIN_SECRET_BYTES: usize = 6;

    /// Wraps any text.
    pub fn new(given: impl Into<String>) -> Self {
        Self(given.into())
    }

    /// Wraps a path, which may be a URL that was given by mistake.
    pub fn of_path(path: &Path) -> Self {
        Self::new(path.to_string_lossy())
    }

    /// Returns the whole text. Use it to connect, and never in a message.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Whether `Display` hides anything.
    pub fn has_secret(&self) -> bool {
        self.hidden().next().is_some()
    }

    /// Returns the hidden parts that [`without_secrets`] should remove from a library's message.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let parts = self.hidden().map(|range| &self.0[range]);
        parts.filter(|part| part.len() >= Self::MIN_SECRET_BYTES || part.contains(':'))
    }

    fn hidden(&self) -> impl Iterator<Item = Range<usize>> {
        let (credentials, tail) = split(&self.0);
        [credentials, tail..self.0.len()].into_iter().filter(|range| !range.is_empty())
    }
}

impl From<String> for Location {
    fn from(given: String) -> Self {
        Self(given)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown_from = 0;
        for range in self.hidden() {
            write!(f, "{}{}", &self.0[shown_from..range.start], Self::HIDDEN)?;
            shown_from = range.end;
        }
        f.write_str(&self.0[shown_from..])
    }
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}

/// Hides known secrets in a text that a library or another server has written, even if it has escaped them.
pub fn without_secrets<'a>(text: &str, secrets: impl IntoIterator<Item = &'a str>) -> String {
    let forms = |secret: &str| {
        let quoted = format!("{secret:?}");
        // Some JSON libraries escape slashes.
        [secret.to_owned(), secret.replace('/', "\\/"), quoted[1..quoted.len() - 1].to_owned()]
    };
    let mut secrets: Vec<_> = secrets.into_iter().filter(|secret| !secret.is_empty()).flat_map(forms).collect();
    // A secret may contain a shorter one.
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    // If `HIDDEN` were inserted directly, the search for the next secret could find a match inside it.
    const MARK: &str = "\u{fffc}";
    secrets.iter().fold(text.to_owned(), |text, secret| text.replace(secret, MARK)).replace(MARK, Location::HIDDEN)
}

/// Returns the range of the user and the password, and the offset at which the secret end of the text begins.
fn split(text: &str) -> (Range<usize>, usize) {
    if text.trim().contains('\n') {
        return (0..0, 0);
    }
    let scheme = text.split_once("://").map(|(scheme, _)| scheme).filter(|scheme| !scheme.contains([':', '@', '?']));
    let start = scheme.map_or(0, |scheme| scheme.len() + "://".len());
    let is_http = scheme.is_some_and(|scheme| scheme.to_ascii_lowercase().trim_end_matches('s').ends_with("http"));
    let rest = &text[start..];
    // People forget to encode `/` and `@` in a password. Without a scheme, `user@host:/folder` has no password.
    let may_have_user = rest.split('/').next().is_some_and(|first| first.contains([':', '@']));
    let credentials = rest.rsplit_once('@').map(|(credentials, _)| credentials);
    let credentials = credentials.filter(|found| may_have_user && (scheme.is_some() || found.contains(':')));
    let host_start = credentials.map_or(start, |found| start + found.len() + 1);
    let (credentials, rest) = (credentials.unwrap_or_default(), &text[host_start..]);
    let (host, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    // A port that is no number may be the start of a password.
    let port = host.rsplit(']').next().and_then(|end| end.split_once(':')).map_or("", |(_, port)| port);
    let is_odd_port = scheme.is_some() && !port.trim().bytes().all(|byte| byte.is_ascii_digit());
    if is_odd_port || credentials.contains('?') || (is_http && credentials.contains(['/', '#'])) {
        return (0..0, start);
    }
    // The path of a webhook is often its only secret.
    let query = path.split_once('?').map(|(_, query)| query).filter(|query| query.contains('='));
    let tail = if is_http { path.get(1..) } else { query };
    (start..start + credentials.len(), text.len() - tail.map_or(0, str::len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_even_in_malformed_locations() {
        let rows = [
            ("https://ann:MARK@host/MARK?key=MARK", "https://*@host/*"),
            ("HTTP://MARK@[::1]:9/", "HTTP://*@[::1]:9/"),
            ("http://ann:MARK@MARK@host?MARK", "http://*@host?*"),
            ("http://host#MARK", "http://host#*"),
            ("http://host/a@MARK", "http://host/*"),
            ("http://ann:1/MARK@host", "http://*"),
            ("http://host:1/?key=MARK@MARK", "http://*"),
            ("http://ann:MARK", "http://*"),
            ("http://a:1,http://ann:MARK@b", "http://*"),
            ("sink=https://host/MARK", "sink=https://host/*"),
            ("\"socks5://ann:MARK@host\"", "\"socks5://*@host\""),
            ("s3://key:MARK/MARK@bucket/prefix", "s3://*@bucket/prefix"),
            ("s3://bucket/prefix?secret=MARK", "s3://bucket/prefix?*"),
            ("s3:key:MARK@bucket", "*@bucket"),
            ("s3:https://key:MARK@host/bucket", "*@host/bucket"),
            ("ann@example.org:MARKü@nas:/backups", "*@nas:/backups"),
            ("host:1/ü?token=MARK", "host:1/ü?*"),
            ("[[client]]\ntoken = 'MARK'", "*"),
        ];
        for (given, shown) in rows {
            let (location, shown) = (Location::new(given), shown.replace('*', Location::HIDDEN));
            assert_eq!((location.to_string(), format!("{location:?}")), (shown.clone(), format!("{shown:?}")));
            assert!(location.has_secret() && location.expose() == given);
        }
    }

    #[test]
    fn a_location_without_secrets_is_shown_whole() {
        let urls = ["http://127.0.0.1:8101", "https://[::1]:1/", "http://", "s3://bucket/ann@shop/env=a", "host:9000"];
        let paths = ["", "/srv/a:b@c", "./a:b@c", "backup@nas:/srv", "b2:backups:shop", "why?.txt", "/a\n"];
        for given in urls.into_iter().chain(paths) {
            assert!(Location::new(given).to_string() == given && !Location::new(given).has_secret(), "{given}");
        }
    }

    #[test]
    fn secrets_are_removed_from_foreign_text() {
        let location = Location::new("http://a:\"@host/v1");
        let text = without_secrets(&format!("v1 of {:?}", location.expose()), location.secrets());
        assert_eq!(text, "v1 of \"http://[hidden]@host/v1\"");
        assert_eq!(without_secrets(r"a\/b, den", ["", "a/b", "den"]), "[hidden], [hidden]");
    }
}
