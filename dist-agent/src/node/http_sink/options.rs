//! The file of `--sink-options`, which has a section for each HTTP sink that needs options. The file is reloaded while
//! the node runs, so that secrets can be rotated.
//!
//! The values are checked without serde, because its errors quote values, which may be secrets.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use checked_locks::{Published, Subscription};
use dist_agent_auth::followed_file;
use dist_agent_auth::toml_file::wrong_toml;
use dist_agent_core::node_support::text_file::{self, FileError};
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderName, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, StatusCode};
use ring::hmac;
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use super::signature;

/// The statuses with which a sink rejects an effect permanently. Statuses such as 401 and 404 are not listed, because
/// they usually mean that the sink is misconfigured. A retry can succeed once the configuration is corrected.
const DEFAULT_FINAL_STATUSES: [StatusCode; 4] =
    [StatusCode::BAD_REQUEST, StatusCode::GONE, StatusCode::PAYLOAD_TOO_LARGE, StatusCode::UNPROCESSABLE_ENTITY];

/// The headers that the file cannot set, in addition to those of a signature.
const RESERVED_HEADERS: [&str; 7] =
    ["accept-encoding", "connection", "content-length", "host", "idempotency-key", "transfer-encoding", "x-agent"];

/// The headers whose values are no secrets.
const PUBLIC_HEADERS: [HeaderName; 3] = [ACCEPT, CONTENT_TYPE, USER_AGENT];

/// The options of each sink that has a section in the file.
pub(super) type OptionsByName = BTreeMap<String, Arc<SinkOptions>>;

/// The options of one sink.
#[derive(Default)]
pub(super) struct SinkOptions {
    pub(super) headers: HeaderMap,
    pub(super) signing_keys: Vec<hmac::Key>,
    /// The texts to hide if the sink repeats them in an answer.
    pub(super) secrets: Vec<String>,
    /// Whether clients may name the sink in commands to built-in modules.
    pub(super) is_open_to_clients: bool,
    /// The commands that an answer may run. Without a list, answers are still read, so that a command is not lost.
    commands: Option<Vec<String>>,
    /// The statuses outside 2xx that mean success.
    pub(super) done_statuses: Vec<StatusCode>,
    final_statuses: Option<Vec<StatusCode>>,
}

/// A mistake in the file: its byte offset, and its description.
type Mistake = (usize, String);

/// Reads the options of these sinks, and reads them again whenever the file changes.
pub(super) fn follow(path: Option<&Path>, sinks: Vec<String>) -> Result<Subscription<OptionsByName>, FileError> {
    let Some(path) = path.map(Path::to_owned) else { return Ok(Published::new(OptionsByName::new()).subscribe()) };
    followed_file::follow("the options of the sinks", vec![path.clone()], move || read(&path, &sinks))
}

fn read(path: &Path, sinks: &[String]) -> Result<OptionsByName, FileError> {
    let text = text_file::read(path)?;
    let file = DeTable::parse(&text).map_err(|error| wrong_toml(path, &text, &error))?;
    let all = sections(file.get_ref(), sinks).map_err(|(at, reason)| FileError::at(path, &text, at, reason))?;
    // A script that fails to fetch the secrets often leaves an empty file. Such a file must not reset the options.
    if all.is_empty() {
        return Err(FileError::new(path, "it is empty: add a line [NAME] for at least one sink"));
    }
    if all.values().any(|options| !options.secrets.is_empty()) && !text_file::is_private(path)? {
        return Err(FileError::new(path, "other users can read the headers or secrets in it: chmod 600"));
    }
    Ok(all)
}

fn sections(file: &DeTable<'_>, sinks: &[String]) -> Result<OptionsByName, Mistake> {
    let mut all = OptionsByName::new();
    for (at, name, section) in file.iter().map(entry) {
        let DeValue::Table(section) = section else {
            return Err((at, "this belongs to no sink: begin the options of each sink with a line [NAME]".to_owned()));
        };
        if !sinks.iter().any(|sink| sink == name) {
            let remedy = "correct the name, and put it in quotes if it has a dot, or add the sink with --sink";
            return Err((at, format!("there is no HTTP sink {name:?}, and this node has {sinks:?}: {remedy}")));
        }
        all.insert(name.to_owned(), Arc::new(SinkOptions::of(section)?));
    }
    Ok(all)
}

/// Returns the byte offset, the key and the value of a table's entry.
fn entry<'a, 'i>(
    (key, value): (&'a Spanned<DeString<'i>>, &'a Spanned<DeValue<'i>>),
) -> (usize, &'a str, &'a DeValue<'i>) {
    (key.span().start, key.get_ref(), value.get_ref())
}

impl SinkOptions {
    /// Whether a failure with this status is permanent.
    pub(super) fn is_final(&self, status: StatusCode) -> bool {
        self.final_statuses.as_deref().unwrap_or(&DEFAULT_FINAL_STATUSES).contains(&status)
    }

    /// Whether the body of a successful answer is read.
    pub(super) fn reads_answers(&self) -> bool {
        self.commands.as_ref().is_none_or(|commands| !commands.is_empty())
    }

    /// Whether an answer may run the command with this name.
    pub(super) fn allows(&self, command: &str) -> bool {
        self.commands.iter().flatten().any(|listed| listed == command)
    }

    fn of(section: &DeTable<'_>) -> Result<Self, Mistake> {
        let mut options = Self::default();
        for (at, name, value) in section.iter().map(entry) {
            if let ("headers", DeValue::Table(headers)) = (name, value) {
                for (at, name, value) in headers.iter().map(entry) {
                    options.add_header(name, value).map_err(|reason| (at, reason))?;
                }
            } else {
                options.set(name, value).map_err(|reason| (at, reason))?;
            }
        }
        Ok(options)
    }

    fn set(&mut self, name: &str, value: &DeValue<'_>) -> Result<(), String> {
        let expected = |allowed: &str| format!("{name} must be {allowed}");
        let statuses =
            || list(value, status).ok_or_else(|| expected("a list of numbers from 300 to 599, such as [409]"));
        match name {
            "headers" => return Err(expected(r#"a table, such as { Authorization = "Bearer …" }"#)),
            "signing-secrets" => {
                let secrets = list(value, |secret| Some(secret.as_str()?.trim().to_owned()));
                for secret in secrets.ok_or_else(|| expected(r#"a list of texts, such as ["whsec_…"]"#))? {
                    self.signing_keys.push(signature::key(&secret)?);
                    self.hide(secret.trim_start_matches("whsec_"));
                }
            }
            "final-statuses" => self.final_statuses = Some(statuses()?),
            "done-statuses" => self.done_statuses = statuses()?,
            "commands" => {
                let names = list(value, |name| name.as_str().map(str::to_owned));
                self.commands = Some(names.ok_or_else(|| expected(r#"a list of names, such as ["charged"]"#))?);
            }
            "open-to-clients" => self.is_open_to_clients = value.as_bool().ok_or_else(|| expected("true or false"))?,
            _ => {
                let allowed = "headers, signing-secrets, final-statuses, done-statuses, commands, open-to-clients";
                let hint = if name.starts_with("ignore") { "; to ignore answers, write commands = []" } else { "" };
                return Err(format!("there is no option {name:?}; allowed are {allowed}{hint}"));
            }
        }
        match self.final_statuses.iter().flatten().find(|status| self.done_statuses.contains(status)) {
            Some(status) => Err(format!("{status} is in final-statuses and in done-statuses: remove it from one list")),
            None => Ok(()),
        }
    }

    fn add_header(&mut self, given: &str, value: &DeValue<'_>) -> Result<(), String> {
        let name = HeaderName::try_from(given)
            .map_err(|_| "the name of a header is not valid: use letters, digits and -, without a colon")?;
        if RESERVED_HEADERS.iter().chain(&signature::HEADERS).any(|reserved| name == *reserved) {
            return Err(format!("the node controls the header {given}: remove it"));
        }
        let invalid = || format!("the value of the header {given} must be one line of ASCII text, in quotes");
        let text = value.as_str().map(str::trim).filter(|text| text.is_ascii()).ok_or_else(invalid)?;
        let mut value = HeaderValue::from_str(text).map_err(|_| invalid())?;
        if !PUBLIC_HEADERS.contains(&name) {
            value.set_sensitive(true);
            self.hide(text);
        }
        match self.headers.insert(name, value) {
            Some(_) => Err(format!("the header {given} is given twice: give it one value")),
            None => Ok(()),
        }
    }

    /// Adds a secret and its words, because a sink may repeat only the token of `Bearer TOKEN` or `key="TOKEN"`.
    fn hide(&mut self, secret: &str) {
        let words = secret.split([' ', ',', ';', ':', '=', '"']).filter(|word| !word.eq_ignore_ascii_case("bearer"));
        self.secrets.extend(words.chain([secret]).map(str::to_owned));
    }
}

fn list<T>(value: &DeValue<'_>, parse: impl Fn(&DeValue<'_>) -> Option<T>) -> Option<Vec<T>> {
    value.as_array()?.iter().map(|item| parse(item.get_ref())).collect()
}

fn status(value: &DeValue<'_>) -> Option<StatusCode> {
    let number = value.as_integer()?;
    let number = u16::from_str_radix(number.as_str(), number.radix()).ok()?;
    StatusCode::from_u16(number).ok().filter(|_| (300..600).contains(&number))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: impl AsRef<[u8]>) -> Result<OptionsByName, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        super::read(file.path(), &["billing".to_owned()]).map_err(|error| error.to_string())
    }

    #[test]
    fn the_documented_sample_is_read_also_as_windows_saves_it() {
        let page = testkit::page("docs/build/sinks.md");
        let sample = page.split("```toml\n").nth(1).unwrap().split("```").next().unwrap();
        let windows = format!("\u{feff}{}", sample.replace('\n', "\r\n"));
        let utf_16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [sample.as_bytes(), windows.as_bytes(), &utf_16] {
            let options = &read(bytes).unwrap()["billing"];
            assert_eq!(options.headers["authorization"], "Bearer YOUR-TOKEN");
            assert_eq!(options.done_statuses, [303, 409]);
            assert!(!options.reads_answers() && options.is_final(StatusCode::PAYMENT_REQUIRED));
        }
    }

    #[test]
    fn errors_name_the_line_and_the_remedy_but_no_secret() {
        let rows = [
            ("[biling]", r#"this node has ["billing"]"#),
            ("Authorization = 's3cret'", "allowed are headers"),
            ("headers = 'Authorization: s3cret'", "must be a table"),
            ("headers.'A: s3cret' = ''", "without a colon"),
            ("headers.A = s3cret", "quote"),
            ("headers.A = “s3cret”", "quote"),
            (r#"headers.A = "s3cret\r\nB: 1""#, "one line"),
            ("headers = { A = 's3cret', a = 's3cret' }", "given twice"),
            ("headers.X-Agent = 's3cret'", "controls the header X-Agent"),
            ("signing-secrets = 's3cret'", "a list of texts"),
            ("signing-secrets = ['whsec_s3cret!']", "followed by base64"),
            ("signing-secrets = ['whsec_s3cretAA']", "has 6 bytes"),
            ("final-statuses = [200]", "300 to 599"),
            ("final-statuses = [409]\ndone-statuses = [409]", "remove it from one list"),
            ("ignore-answers = true", "write commands = []"),
            ("commands = 'charged'", "a list of names"),
            ("open-to-clients = 'yes'", "true or false"),
        ];
        for (line, expected) in rows {
            let error = read(format!("[billing]\n{line}")).err().expect(line);
            assert!(error.contains(", line 2: ") && error.contains(expected) && !error.contains("s3cret"), "{error}");
        }
        assert!(read("# nothing\n").is_err_and(|error| error.contains("it is empty")));
        assert!(read("commands = []").is_err_and(|error| error.contains("belongs to no sink")));
    }

    #[cfg(unix)]
    #[test]
    fn only_a_file_without_secrets_may_be_readable_by_others() {
        use std::os::unix::fs::PermissionsExt as _;
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        let read = |text: &str| {
            std::fs::write(&file, text).unwrap();
            super::read(file.path(), &["s".to_owned()])
        };
        assert!(read("s.headers.Content-Type = 'text/xml'").is_ok());
        assert!(read("s.headers.X-Key = 'k'").is_err_and(|error| error.to_string().contains("chmod 600")));
    }
}
