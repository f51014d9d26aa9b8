//! Detects data that parsing a request's JSON would silently lose: digits of numbers that get rounded, and duplicate
//! members of an object.

use std::borrow::Cow;
use std::collections::HashSet;

use serde::Serialize;

/// The maximum number of significant digits in the exact decimal value of a double.
const MAX_DOUBLE_DIGITS: usize = 767;

/// JavaScript writes doubles of at least this magnitude with an exponent.
const JAVASCRIPT_EXPONENT: f64 = 1e21;

/// How to interpret an integer that does not fit in 64 bits. This depends on the sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Integers {
    /// The sender means exactly the integer that it wrote.
    Exact,
    /// The integer may stand for a double, because JavaScript writes large doubles as integers.
    OrDoubles,
}

/// Checks that nothing was lost when the JSON `text` was parsed into `read`. The error is a message for the sender.
pub(crate) fn check(text: &[u8], read: &impl Serialize, integers: Integers) -> Result<(), String> {
    let mut rounded = Vec::new();
    // The member names of all open objects, each with its object's depth and its spelling. Inner objects come last.
    type Name<'a> = (usize, Cow<'a, [u8]>, &'a [u8]);
    let mut names: Vec<Name<'_>> = Vec::new();
    let mut depth = 0_usize;
    let mut tokens = tokens(text).peekable();
    while let Some(token) = tokens.next() {
        match token {
            [b'{', ..] => depth += 1,
            [b'}', ..] => {
                let first = names.partition_point(|name| name.0 < depth);
                names[first..].sort_unstable();
                if let Some(pair) = names[first..].windows(2).find(|pair| pair[0].1 == pair[1].1) {
                    let name = String::from_utf8_lossy(pair[1].2);
                    return Err(format!("an object has two members named {name}: send only one of them"));
                }
                names.truncate(first);
                depth = depth.saturating_sub(1);
            }
            [b'"', ..] if tokens.peek().is_some_and(|next| *next == b":") => {
                names.push((depth, unescaped(token), token))
            }
            [b'-' | b'0'..=b'9', ..] => {
                let number = str::from_utf8(token).unwrap_or_default();
                rounded.extend(rounds_to(number, integers).map(|double| (number, double)));
            }
            _ => {}
        }
    }
    if rounded.is_empty() {
        return Ok(());
    }
    // Whether a number really was rounded depends on its Rust type: a `u128` keeps all digits. So serialize the value
    // again, and look for the rounded number in the output.
    let written = serde_json::to_vec(read).map_err(|error| error.to_string())?;
    let written: HashSet<&[u8]> = self::tokens(&written).collect();
    for (number, double) in rounded {
        let double = serde_json::to_string(&double).map_err(|error| error.to_string())?;
        if written.contains(double.as_bytes()) {
            return Err(format!(
                "the number {number} would become {double}, because numbers are kept in 64 bits: send it as a string"
            ));
        }
    }
    Ok(())
}

/// If an object begins with a member of this name, serde_json's `Value` parses the member's string as JSON, with a new
/// limit for the depth. That would change the data, and nested strings could overflow the stack.
pub(crate) const RESERVED_NAME: &str = r#""$serde_json::private::RawValue""#;

/// Refuses an object that begins with [`RESERVED_NAME`]. Call this before `text` is parsed.
pub(crate) fn check_reserved(text: &[u8]) -> Result<(), String> {
    if !text.contains(&b'$') && !text.contains(&b'\\') {
        return Ok(());
    }
    let mut is_first = false;
    for token in tokens(text) {
        if is_first && token.len() >= RESERVED_NAME.len() && unescaped(token) == RESERVED_NAME.as_bytes() {
            return Err(reserved_name_error());
        }
        is_first = token == b"{";
    }
    Ok(())
}

pub(crate) fn reserved_name_error() -> String {
    format!("the member name {RESERVED_NAME} is reserved: use another name")
}

/// Splits JSON into tokens: strings with their quotes, numbers, and single bytes for everything else except
/// whitespace.
fn tokens(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        text = text.trim_ascii_start();
        let length = match text.first()? {
            b'"' => string_length(text),
            b'-' | b'0'..=b'9' => text.iter().take_while(|byte| is_of_a_number(**byte)).count(),
            _ => 1,
        };
        let (token, rest) = text.split_at(length);
        text = rest;
        Some(token)
    })
}

fn is_of_a_number(byte: u8) -> bool {
    matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E')
}

fn string_length(text: &[u8]) -> usize {
    let mut is_escaped = true;
    let end = text.iter().position(|byte| {
        let is_end = *byte == b'"' && !is_escaped;
        // `is_escaped` starts as true, so that the opening quote does not end the string.
        is_escaped = *byte == b'\\' && !is_escaped;
        is_end
    });
    end.map_or(text.len(), |end| end + 1)
}

fn unescaped(name: &[u8]) -> Cow<'_, [u8]> {
    match name.contains(&b'\\').then(|| serde_json::from_slice::<String>(name)) {
        Some(Ok(text)) => Cow::Owned(format!("\"{text}\"").into_bytes()),
        _ => Cow::Borrowed(name),
    }
}

/// Returns `None` if a 64-bit integer or a double can hold `number` without losing digits. Otherwise, returns the
/// double to which `number` would be rounded.
///
/// An integer beyond 64 bits is converted to the nearest double. The conversion counts as lossless only if printing
/// that double with `to_string` gives the same integer again. So two different integers never become the same double.
///
/// That check is enough for JavaScript, whose numbers are doubles anyway. But `to_string` rounds: it prints 2^64 as
/// 18446744073709552000. A sender in a language such as Python means exactly the integer that it wrote, so its integer
/// must also equal the double exactly. This stricter check applies with `Integers::Exact`. It also applies to integers
/// of [`JAVASCRIPT_EXPONENT`] or more, because JavaScript would have written those with an exponent.
///
/// Most languages store fractions as doubles, and some write 17 digits even if fewer would be enough. So a fraction may
/// have more digits than necessary. To check a fraction, convert it to a double, and print that double with as many
/// significant digits as the fraction has. Nothing was lost if the digits are the same.
fn rounds_to(number: &str, integers: Integers) -> Option<f64> {
    // A double keeps this many digits of any number. Without an exponent, the number is also within its range.
    if number.len() <= f64::DIGITS as usize && !number.contains(['e', 'E']) {
        return None;
    }
    let is_whole = !number.contains(['.', 'e', 'E']);
    if is_whole && (number.parse::<i64>().is_ok() || number.parse::<u64>().is_ok()) {
        return None;
    }
    let double: f64 = number.parse().ok()?;
    let is_kept = if is_whole {
        let is_javascript = integers == Integers::OrDoubles && double.abs() < JAVASCRIPT_EXPONENT;
        double.to_string() == number && (is_javascript || format!("{double:.0}") == number)
    } else {
        let digits = digits(number);
        let after_the_first = digits.len().saturating_sub(1);
        digits.len() <= MAX_DOUBLE_DIGITS && self::digits(&format!("{double:.after_the_first$e}")) == digits
    };
    (!is_kept).then_some(double)
}

/// The digits of a number, without its sign and exponent, and without zeros at either end.
fn digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    let digits: String = mantissa.chars().filter(char::is_ascii_digit).collect();
    digits.trim_matches('0').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Json;

    #[derive(Debug, serde::Deserialize, serde::Serialize)]
    #[serde(rename_all = "snake_case")]
    enum Value {
        Any(Json),
        Large(u128),
        Small(f32),
    }

    fn read(text: &str) -> Result<(), String> {
        read_as(text, Integers::OrDoubles)
    }

    fn read_as(text: &str, integers: Integers) -> Result<(), String> {
        let value: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
        check(text.as_bytes(), &value, integers)
    }

    #[test]
    fn a_rounded_large_integer_is_accepted_only_if_the_sender_may_be_javascript() {
        let exact = |number: &str| read_as(&format!("{{\"any\":{number}}}"), Integers::Exact);
        for number in ["123456789012345680000", "-9223372036854776000", "18446744073709552000"] {
            assert_eq!(read(&format!("{{\"any\":{number}}}")), Ok(()), "JavaScript's {number}");
            assert!(exact(number).unwrap_err().contains(number));
            assert_eq!(read_as(&format!("{{\"large\":{}}}", number.trim_matches('-')), Integers::Exact), Ok(()));
        }
        // Each of these numbers is stored exactly, or is the correctly rounded decimal form of a double.
        for number in ["18446744073709551615", "100000000000000000000", "1.2345678901234568e+20", "0.1"] {
            assert_eq!(exact(number), Ok(()));
        }
        // JavaScript would write this number as 1e+23, so the sender is not JavaScript. The number is refused, because
        // no double equals it exactly.
        assert!(read("{\"any\":100000000000000000000000}").unwrap_err().contains("would become"));
        assert_eq!(read("{\"any\":10000000000000000000000}"), Ok(()));
    }

    #[test]
    fn numbers_are_kept_or_refused() {
        let kept = [
            "0",
            "-0",
            "-0.0",
            "18446744073709551615",
            "-9223372036854775808",
            "1.10",
            "0.30000000000000004",
            // 0.1 with 17 digits, as C writes it, and then with all digits, as Java's BigDecimal writes it.
            "0.10000000000000001",
            "0.1000000000000000055511151231257827021181583404541015625",
            "1e300",
            "1E+2",
            "5e-324",
            "0e999",
            // As JavaScript writes doubles.
            "100000000000000000000",
            "-123456789012345680000",
        ];
        for number in kept {
            assert_eq!(read(&format!("{{\"any\":[{number}]}}")), Ok(()), "{number}");
        }
        let refused = [
            "18446744073709551616",
            "18446744073709551617",
            "-9223372036854775809",
            "100000000000000000001",
            "340282366920938463463374607431768211455",
            "0.1234567890123456789",
            "3.14159265358979323846",
            "1.0000000000000000000001",
            "1e400",
            "-1e400",
            "1e-400",
        ];
        for number in refused {
            let error = read(&format!("{{\"any\":[{number}]}}")).unwrap_err();
            assert!(error.contains(number) || error.contains("out of range"), "{number}: {error}");
        }
        assert!(read(&format!("{{\"any\":0.{}1}}", "0".repeat(1_000))).is_err());
        assert!(read(&format!("{{\"any\":1.{}1}}", "0".repeat(100_000))).is_err());
    }

    #[test]
    fn a_type_with_room_for_all_digits_gets_them() {
        assert_eq!(read("{\"large\":340282366920938463463374607431768211455}"), Ok(()));
        assert_eq!(read("{\"small\":0.1}"), Ok(()));
    }

    #[test]
    fn duplicate_members_are_refused() {
        for twice in [r#"{"a":1,"a":1}"#, r#"[{"b":[],"a":{"a":1},"\u0061":2}]"#, r#"{"\"":1, "\u0022" : 2}"#] {
            let error = read(&format!("{{\"any\":{twice}}}")).unwrap_err();
            assert!(error.contains("two members"), "{twice}: {error}");
        }
        assert!(read(r#"{"any":{"\n":1,"\n":2}}"#).unwrap_err().contains(r#"named "\n""#));
        for once in [r#"[{"a":1},{"a":1}]"#, r#"{"a":{"a":"a"},"b":["a","a"],"A":":"}"#, r#"{"\\":1,"\"":"\\"}"#] {
            assert_eq!(read(&format!("{{\"any\":{once}}}")), Ok(()), "{once}");
        }
    }

    #[test]
    fn checking_usual_objects_takes_one_allocation() {
        let text = format!("[{}]", [r#"{"price":19.99,"to":{"room":7}}"#; 100].join(","));
        let counted = allocation_counter::measure(|| check(text.as_bytes(), &(), Integers::Exact).unwrap());
        assert!(counted.count_total <= 1, "{counted:?}");
    }

    #[test]
    fn halves_of_characters_are_refused() {
        for half in [r#""\ud800""#, r#""\udc00""#, r#"{"\ud800x":1}"#] {
            assert!(read(&format!("{{\"any\":{half}}}")).is_err(), "{half}");
        }
    }
}
