//! The URL of an HTTP *sink*, an external server to which agents send data. The URL's password, path and query may be
//! secrets, so they never appear in errors or in the log.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dist_agent_api::{Location, without_secrets};
use hyper::Uri;
use hyper::header::HeaderValue;
use hyper::http::uri::{PathAndQuery, Scheme};
use percent_encoding::percent_decode_str;
use tokio_rustls::rustls::pki_types::ServerName;

/// A valid `http` or `https` URL. `Debug` shows only its location.
#[derive(Clone)]
pub(crate) struct SinkUrl {
    pub(crate) location: Location,
    /// The URL without its credentials.
    pub(crate) uri: Uri,
    /// The value of the header `Host`.
    pub(crate) authority: HeaderValue,
    pub(crate) authorization: Option<HeaderValue>,
    /// The forms in which the sink may repeat the secrets of the URL.
    secrets: Vec<String>,
}

impl SinkUrl {
    /// Parses a URL. The error does not quote it.
    pub(crate) fn parse(given: &str) -> Result<Self, &'static str> {
        let (scheme, rest) = match given.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (Scheme::HTTP, rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (Scheme::HTTPS, rest),
            _ => return Err("does not begin with http:// or https://"),
        };
        if !rest.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#') {
            return Err("contains a space, a # or a character outside ASCII: percent-encode it, such as %23 for #");
        }
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (credentials, authority) = authority.rsplit_once('@').unwrap_or(("", authority));
        check_host_and_port(authority).ok_or(
            "has no valid host, or no port from 1 to 65535: write HOST or HOST:PORT, and in a password write %2F for / \
             and %3F for ?",
        )?;
        let slash = if target.starts_with('/') { "" } else { "/" };
        let invalid = "has a character that is not allowed in a path or query: percent-encode it";
        let path_and_query: PathAndQuery = format!("{slash}{target}").parse().map_err(|_| invalid)?;
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let token = (!credentials.is_empty())
            .then(|| STANDARD.encode(Vec::from_iter(percent_decode_str(&format!("{user}:{password}")))));
        let authorization = token.as_ref().and_then(|token| HeaderValue::try_from(format!("Basic {token}")).ok());
        // Without a password, the user name is usually an API key.
        let secrets =
            secrets(&path_and_query, [if password.is_empty() { user } else { password }, &token.unwrap_or_default()]);
        let uri = Uri::builder().scheme(scheme).authority(authority).path_and_query(path_and_query).build();
        let authority = HeaderValue::from_str(authority).map_err(|_| invalid)?;
        Ok(Self { location: Location::new(given), uri: uri.map_err(|_| invalid)?, authority, authorization, secrets })
    }

    /// Removes the secrets of this URL from a text. A server's answer may repeat them, as in "Cannot POST /hook/3f9a".
    /// Also removes each of `others` that has at least [`Location::MIN_SECRET_BYTES`].
    pub(crate) fn without_secrets(&self, text: &str, others: &[String]) -> String {
        let others = others.iter().filter(|other| other.len() >= Location::MIN_SECRET_BYTES);
        without_secrets(text, self.secrets.iter().chain(others).map(String::as_str))
    }
}

impl fmt::Debug for SinkUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.location, f)
    }
}

fn check_host_and_port(authority: &str) -> Option<()> {
    let (host, port) = match authority.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once(']')?,
        None => authority.split_at(authority.find(':').unwrap_or(authority.len())),
    };
    let is_port = port.is_empty() || port.strip_prefix(':')?.parse::<u16>().ok()? > 0;
    (is_port && ServerName::try_from(host).is_ok()).then_some(())
}

fn secrets(target: &PathAndQuery, credentials: [&str; 2]) -> Vec<String> {
    let parts = target.as_str().split(['/', '?', '&', '=']).filter(|part| part.len() >= Location::MIN_SECRET_BYTES);
    let whole = [target.path(), target.query().unwrap_or_default()].into_iter().chain(credentials);
    let written = whole.chain(parts).filter(|secret| !["", "/"].contains(secret));
    let both_forms = |secret: &str| [secret.to_owned(), percent_decode_str(secret).decode_utf8_lossy().into_owned()];
    written.flat_map(both_forms).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_split_into_the_parts_of_a_request() {
        let rows = [
            ("http://billing", "billing http://billing/"),
            ("HTTPS://Example.org?a=1", "Example.org https://Example.org/?a=1"),
            ("http://my_service:9000/a/b@c", "my_service:9000 http://my_service:9000/a/b@c"),
            ("http://ann:p@ss@[::1]:9/hook", "[::1]:9 http://[::1]:9/hook"),
        ];
        for (given, expected) in rows {
            let url = SinkUrl::parse(given).unwrap();
            let authority = url.authority.to_str().unwrap();
            assert_eq!(format!("{authority} {}", url.uri), expected);
            assert!(!format!("{url:?}").contains("p@ss"));
        }
        for wrong in ["h:1", "ftp://h", "http://", "http://h:0", "http://h:70000", "http://u:p/w@h", "http://h/a b"] {
            assert!(SinkUrl::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn credentials_are_decoded_for_basic_authentication() {
        for (given, expected) in [("ann:p%2Fw%", "ann:p/w%"), ("a%40b:c:d@e", "a@b:c:d@e"), ("key", "key:")] {
            let header = SinkUrl::parse(&format!("http://{given}@h")).unwrap().authorization.unwrap();
            assert_eq!(header, format!("Basic {}", STANDARD.encode(expected)));
        }
        assert_eq!(SinkUrl::parse("http://h").unwrap().authorization, None);
    }

    #[test]
    fn secrets_are_removed_from_a_text() {
        let url = SinkUrl::parse("http://ann:dd@h/v1/T0KEN%21x?key=s3cr3t").unwrap();
        let text =
            url.without_secrets("POST /v1/T0KEN%21x?key=s3cr3t: v1 knows no T0KEN!x, s3cr3t, dd or YW5uOmRk", &[]);
        assert_eq!(text.replace(Location::HIDDEN, "*"), "POST *?*: v1 knows no *, *, * or *");
        assert_eq!(SinkUrl::parse("http://h/").unwrap().without_secrets("a/b", &[]), "a/b");
        let others = ["2".to_owned(), "odd/key".to_owned()];
        assert_eq!(url.without_secrets(r"2 odd/key odd\/key", &others).replace(Location::HIDDEN, "*"), "2 * *");
    }
}
