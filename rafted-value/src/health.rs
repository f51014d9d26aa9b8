//! The problems that an operator should solve.

use std::collections::BTreeMap;
use std::fmt;

use crate::value::LogTime;

/// The health of a replica or a node, as far as that process knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// The problems. All is well if there are none.
    pub problems: Vec<Problem>,
    /// The groups whose replicas cannot be compared, each with the reason. This is no problem, but a difference between
    /// their replicas would go unnoticed.
    pub not_compared: BTreeMap<String, String>,
}

/// Something that an operator should look at.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The kind of the problem, such as `replicas_differ`. Codes never change, unlike messages.
    pub code: &'static str,
    /// The name of the node or group that has the problem.
    pub subject: String,
    /// Whether requests fail, or data is at risk.
    pub is_critical: bool,
    /// When the problem began, if that is known.
    pub since: Option<LogTime>,
    /// The description, and what to do.
    pub message: String,
    /// The name of a method that may help, such as `remove_node`.
    pub remedy: Option<&'static str>,
}

#[doc(hidden)]
impl Problem {
    pub fn warning(code: &'static str, subject: &str, message: String) -> Self {
        Self { code, subject: subject.to_owned(), is_critical: false, since: None, message, remedy: None }
    }

    pub fn critical(code: &'static str, subject: &str, message: String) -> Self {
        Self { is_critical: true, ..Self::warning(code, subject, message) }
    }

    pub fn remedy(self, method: &'static str) -> Self {
        Self { remedy: Some(method), ..self }
    }

    pub fn since(self, since: LogTime) -> Self {
        Self { since: Some(since), ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message)
    }
}
