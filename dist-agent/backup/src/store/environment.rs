//! Reads the variables and the profiles that the tools of AWS use.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use dist_agent_core::node_support::text_file;

/// Environment variables, or the settings of a profile.
pub(super) struct Environment(pub BTreeMap<String, String>);

impl Environment {
    pub(super) fn of_process() -> Self {
        let all = std::env::vars_os();
        Self(all.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())).collect())
    }

    /// Returns a trimmed value. An empty value counts as unset, because Compose passes unset variables in this way.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    /// Returns the value of the first name that is set.
    pub(super) fn first(&self, names: &[&str]) -> Option<&str> {
        names.iter().find_map(|name| self.get(name))
    }

    pub(super) fn profile_name(&self) -> &str {
        self.first(&["AWS_PROFILE", "AWS_DEFAULT_PROFILE"]).unwrap_or("default")
    }

    /// Reads the selected profile from both of its files. The names of its settings are returned in upper case.
    pub(super) fn profile(&self) -> io::Result<Self> {
        self.settings(|section| section.strip_prefix("profile ").unwrap_or(section).trim() == self.profile_name(), None)
    }

    /// Returns the address of S3 from the `services` section that a profile names.
    pub(super) fn service_endpoint(&self, profile: &Self) -> io::Result<Option<String>> {
        let Some(name) = profile.get("SERVICES") else { return Ok(None) };
        let is_named = |section: &str| section.strip_prefix("services ").is_some_and(|own| own.trim() == name);
        if self.settings(is_named, None)?.0.is_empty() {
            return Err(io::Error::other(format!(
                "the profile has `services = {name}`: add the section [services {name}]"
            )));
        }
        Ok(self.settings(is_named, Some("S3"))?.get("ENDPOINT_URL").map(str::to_owned))
    }

    /// Reads the settings of some sections. With `parent`, reads only those below the line `PARENT =`.
    fn settings(&self, selects: impl Fn(&str) -> bool, parent: Option<&str>) -> io::Result<Self> {
        let mut settings = BTreeMap::new();
        for (variable, file) in [("AWS_CONFIG_FILE", "config"), ("AWS_SHARED_CREDENTIALS_FILE", "credentials")] {
            let usual = self.first(&["HOME", "USERPROFILE"]).map(|home| Path::new(home).join(".aws").join(file));
            let path = self.get(variable).map(PathBuf::from).or(usual.filter(|path| path.exists()));
            let Some(path) = path else { continue };
            let (mut is_selected, mut last_parent) = (false, String::new());
            for line in text_file::read(&path).map_err(io::Error::other)?.lines().map(without_comment) {
                if let Some(section) = line.strip_prefix('[') {
                    is_selected = selects(section.trim_end_matches(']').trim());
                } else if is_selected && let Some((name, value)) = line.split_once('=') {
                    let name = name.trim().to_ascii_uppercase();
                    if value.is_empty() {
                        last_parent.clone_from(&name);
                    }
                    if parent.is_none_or(|parent| parent == last_parent) {
                        settings.insert(name, value.to_owned());
                    }
                }
            }
        }
        Ok(Self(settings))
    }
}

/// Trims a line, and removes its comment. Within a word, such as a secret, `#` and `;` begin no comment.
fn without_comment(line: &str) -> &str {
    let mut heads = line.match_indices(['#', ';']).map(|(at, _)| &line[..at]);
    heads.find(|head| head.is_empty() || head.ends_with([' ', '\t'])).unwrap_or(line).trim()
}
