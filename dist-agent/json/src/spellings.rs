//! Accepts two spellings that serde refuses. A `Result` may be `{"ok": …}`, in snake case like other variants. An
//! integer may be `5000.0`, as Python writes the result of a division.
//!
//! The text is corrected only at the position of serde's error, so untyped JSON in the same request stays as it is.

use std::borrow::Cow;

use serde::de::DeserializeOwned;

use super::objects;

/// The maximum number of corrections in one request. It is limited because the request is parsed again after each.
pub(crate) const MAX_CORRECTIONS: usize = 64;

/// A double holds every integer with this many digits. The sender may already have rounded a longer number.
const MAX_EXACT_DIGITS: usize = f64::DIGITS as usize;

pub(crate) fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, serde_json::Error> {
    let (mut result, mut text) = (objects::from_slice(json), Cow::Borrowed(json));
    for _ in 0..MAX_CORRECTIONS {
        if result.as_ref().err().and_then(|error| correct(&mut text, error)).is_none() {
            break;
        }
        result = objects::from_slice(&text);
    }
    result
}

/// Corrects the token that ends at the error's position. Returns `None` if the error has another cause.
fn correct(text: &mut Cow<'_, [u8]>, error: &serde_json::Error) -> Option<()> {
    let lines = text.split_inclusive(|byte| *byte == b'\n').take(error.line().saturating_sub(1));
    let (end, message) = (lines.map(<[u8]>::len).sum::<usize>() + error.column(), error.to_string());
    let is_unknown = |name| message.starts_with(&format!("unknown variant `{name}`, expected `Ok` or `Err`"));
    if is_unknown("ok") || is_unknown("err") {
        let quote = text.get(..end.saturating_sub(1))?.iter().rposition(|byte| *byte == b'"')?;
        text.to_mut().get_mut(quote + 1).map(u8::make_ascii_uppercase)
    } else if message.starts_with("invalid type: floating point") {
        let point = text.get(..end)?.iter().rposition(|byte| *byte != b'0')?;
        let digits = text[..point].iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
        // Spaces keep the positions of later errors right.
        (text[point] == b'.' && digits <= MAX_EXACT_DIGITS).then(|| text.to_mut()[point..end].fill(b' '))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn an_integer_may_have_a_fraction_of_zero() {
        let read: (Value, Option<u64>, Result<i8, ()>) = parse(b"[[1.0], 5000.0,\n{\"ok\": -10.00}]").unwrap();
        assert_eq!((read.0.to_string().as_str(), read.1, read.2), ("[1.0]", Some(5_000), Ok(-10)));
        for wrong in ["0.5", "1.50", "1.05", "1.0e-10", "-1.0", "9007199254740993.0", "1.00000000000000000001"] {
            assert!(parse::<[u64; 1]>(format!("[{wrong}]").as_bytes()).is_err(), "{wrong}");
        }
    }
}
