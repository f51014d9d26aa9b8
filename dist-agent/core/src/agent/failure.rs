//! The reason that an `or_else` gets. The sender's command stores it in two fields: an `Option` with the target's
//! error, and a text for all other failures. So the error's type can change like that of any argument.

use std::any::{Any, type_name};

use dist_agent_api::Code;

use crate::error::AgentError;

/// The texts of [`Failure::NotFound`] and [`Failure::AlreadyExists`]. They are stored forms.
const NOT_FOUND: &str = "agent_not_found";
const ALREADY_EXISTS: &str = "already_exists";
/// The maximum length of the text in [`Failure::Other`].
pub const MAX_TEXT_CHARS: usize = 1_000;

/// Why a call to another agent has failed. In each case, the call has changed nothing.
///
/// The method of an `or_else` gets it in an argument such as `#[reason] why: Failure<SeatError>`. `E` is the error type
/// of the called method. If that method returns no `Result`, use `()`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Failure<E> {
    /// The method has returned this error.
    Refused(E),
    /// The agent does not exist.
    NotFound,
    /// The call is a constructor, and the agent exists already.
    AlreadyExists,
    /// The method has panicked or exceeded a limit, or the reason is not available. The text is for developers.
    Other(String),
}

impl<E> Failure<E> {
    /// Reverses `ReasonFields::set`.
    #[doc(hidden)]
    pub fn from_fields(refusal: Option<E>, text: Option<String>) -> Self {
        match (refusal, text.as_deref()) {
            (Some(error), _) => Self::Refused(error),
            (None, Some(NOT_FOUND)) => Self::NotFound,
            (None, Some(ALREADY_EXISTS)) => Self::AlreadyExists,
            (None, text) => Self::Other(text.unwrap_or("no reason was stored with this call").to_owned()),
        }
    }

    pub(crate) fn of(error: &AgentError) -> Self {
        match error.code() {
            // The called agent exists, but one that it has called may not.
            _ if matches!(error, AgentError::CallRefused(_)) => Self::Other(error.to_string()),
            Code::AgentNotFound => Self::NotFound,
            Code::AlreadyExists => Self::AlreadyExists,
            _ => Self::Other(error.to_string()),
        }
    }
}

/// Stands for the error type of a call that has none, or one that the compiler cannot know.
#[derive(Debug)]
pub struct AnyError;

/// The type of a `#[reason]` argument that can get the error `E`. A method without such an argument has `()`.
#[diagnostic::on_unimplemented(
    message = "the called method fails with `{E}`, but this `or_else` takes a `{Self}`: write `Failure<{E}>` after `#[reason]`",
    label = "the `#[reason]` of this method has another type"
)]
pub trait ReasonFor<E> {}

#[diagnostic::do_not_recommend]
impl<E> ReasonFor<E> for () {}

// All errors of methods are `Clone`. The bound keeps this `impl` apart from the next one.
#[diagnostic::do_not_recommend]
impl<E: Clone> ReasonFor<E> for Failure<E> {}

#[diagnostic::do_not_recommend]
impl<E> ReasonFor<AnyError> for Failure<E> {}

/// The reply or the refusal of an agent that is not written in Rust, as JSON.
#[derive(Debug)]
pub struct JsonReply(pub String);

/// Parses a [`JsonReply`] as a certain type. Any other value, or JSON that does not fit, is returned unchanged.
pub type ParseReply = fn(Box<dyn Any>) -> Box<dyn Any>;

/// The fields of a command that store its `#[reason]` argument.
pub struct ReasonFields<'a> {
    /// The name of the error's type.
    expected: &'static str,
    refusal: &'a mut dyn RefusalField,
    text: &'a mut Option<String>,
    parse: ParseReply,
}

impl<'a> ReasonFields<'a> {
    /// Erases the error's type.
    pub fn new<E: Any>(refusal: &'a mut Option<E>, text: &'a mut Option<String>, parse: ParseReply) -> Self {
        Self { expected: type_name::<E>(), refusal, text, parse }
    }

    pub(crate) fn set(self, failure: Failure<Box<dyn Any>>) {
        let name = self.expected;
        *self.text = match failure {
            Failure::Refused(error) => {
                let error = (self.parse)(error);
                (!self.refusal.fill(error)).then(|| format!("the call was refused, but not with a `{name}`"))
            }
            Failure::NotFound => Some(NOT_FOUND.to_owned()),
            Failure::AlreadyExists => Some(ALREADY_EXISTS.to_owned()),
            Failure::Other(text) => Some(text.chars().take(MAX_TEXT_CHARS).collect()),
        };
    }
}

trait RefusalField {
    /// Returns `false` if the error has another type.
    fn fill(&mut self, error: Box<dyn Any>) -> bool;
}

impl<E: Any> RefusalField for Option<E> {
    fn fill(&mut self, error: Box<dyn Any>) -> bool {
        *self = error.downcast::<E>().ok().map(|error| *error);
        self.is_some()
    }
}
