//! Encodes JSON values as bytes that sort like the values, for the keys of maps and the members of indexes. No encoded
//! value is the beginning of another one. **The encoding is a stored form.**
//!
//! ```text
//!   null, false, true   tag
//!   number              tag | the nearest f64 | from 2^53 on: an integer's distance from that f64, as i128
//!   long decimal        the number that stands for its first 15 digits | MORE | the other digits | END
//!   string              tag | the key of a Rust `String`
//!   array               tag | the items | END
//! ```
//!
//! Integers and floats share one order, because JSON does not distinguish `5` from `5.0`.
//!
//! Only indexes have decimals. A decimal of up to 15 digits is encoded as its float, which no other such decimal shares.
//! Several floats lie between two of these. A longer decimal begins with one of them: the one that follows the float of
//! its first digits, away from zero. So it sorts between its short neighbours. If it is negative, the bytes after
//! `MORE` are inverted.

use dist_agent_core::agent::methods::index_value::IndexValue as _;
use dist_agent_core::selecting::number::Number;
use serde_json::value::RawValue;

const END: u8 = 0;
const NULL: u8 = 1;
const FALSE: u8 = 2;
const TRUE: u8 = 3;
const NUMBER: u8 = 4;
const STRING: u8 = 5;
const ARRAY: u8 = 6;
/// No member, and no agent's key, begins with this byte or with a higher one.
const MORE: u8 = 255;

/// The number of digits that every float keeps.
const SHORT_DIGITS: usize = f64::DIGITS as usize;
/// Each integer below this size has an `f64` of its own.
const EXACT_BELOW: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;
/// The maximum nesting of arrays.
const MAX_DEPTH: usize = 8;

/// Encodes a JSON text.
pub fn encode(json: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    write(serde_json::from_str(json).map_err(|error| error.to_string())?, 0, &mut bytes)?;
    Ok(bytes)
}

/// Takes a value from the beginning of `bytes`, and appends its JSON text.
pub fn show(bytes: &mut &[u8], json: &mut Vec<u8>) -> Option<()> {
    read(bytes, 0, json)
}

/// Whether an index needs more than a float for a decimal.
pub fn is_long(decimal: &Number) -> bool {
    !decimal.split(SHORT_DIGITS).1.is_empty()
}

/// Reads a decimal from a number of JSON, or from a string.
pub fn decimal(json: &str) -> Result<Number, String> {
    let text = serde_json::from_str::<String>(json);
    Number::parse(text.as_deref().unwrap_or(json)).ok_or_else(|| "expected a number, also as a string".to_owned())
}

/// Encodes a decimal with all its digits. With `rounds`, it becomes the nearest float, as before forms 7.
pub fn encode_decimal(decimal: &Number, rounds: bool) -> Result<Vec<u8>, String> {
    let (first, rest) = decimal.split(if rounds { usize::MAX } else { SHORT_DIGITS });
    if !(first.is_normal() || *decimal == Number::default() || (rounds && first.is_finite())) {
        return Err("a decimal in an index must be 0, or have a size from 1e-307 to 1e308: round it".to_owned());
    }
    let mut bytes = Vec::new();
    if rest.is_empty() {
        write_number(first, 0, &mut bytes);
    } else {
        write_number(first.abs().next_up().copysign(first), 0, &mut bytes);
        bytes.push(MORE);
        bytes.extend(rest.bytes().chain([END]).map(|byte| if first < 0.0 { !byte } else { byte }));
    }
    Ok(bytes)
}

/// Encodes a searched number so that it has its exact place among integers, even if it is none of them.
pub fn encode_among_integers(number: &Number) -> Vec<u8> {
    let mut bytes = Vec::new();
    let (nearest, distance) = number.floor().map_or((f64::INFINITY.copysign(number.split(1).0), 0), integer);
    write_number(nearest, distance, &mut bytes);
    bytes.extend((!number.is_whole()).then_some(MORE));
    bytes
}

/// Like [`show`], for a member that is a decimal.
pub fn show_decimal(bytes: &mut &[u8], json: &mut Vec<u8>) -> Option<()> {
    if bytes.first() != Some(&NUMBER) {
        return show(bytes, json);
    }
    u8::read_value(bytes)?;
    let (first, _) = read_number(bytes)?;
    let decimal = read_more(first, bytes).or_else(|| Number::parse(&format!("{first:e}")))?;
    json.extend_from_slice(decimal.to_string().as_bytes());
    Some(())
}

/// If further digits follow the number `first`, takes them, and returns the whole decimal.
fn read_more(first: f64, bytes: &mut &[u8]) -> Option<Number> {
    let more = bytes.strip_prefix(&[MORE])?;
    let rest = more.iter().map(|byte| if first < 0.0 { !*byte } else { *byte }).take_while(|byte| *byte != END);
    let rest = String::from_utf8(rest.collect()).ok()?;
    *bytes = more.get(rest.len() + 1..)?;
    Number::parse(&format!("{first:.*e}", SHORT_DIGITS - 1).replace('e', &format!("{rest}e")))
}

fn write_number(nearest: f64, distance: i128, bytes: &mut Vec<u8>) {
    bytes.push(NUMBER);
    nearest.write_value(bytes);
    if nearest.abs() >= EXACT_BELOW {
        distance.write_value(bytes);
    }
}

fn read_number(bytes: &mut &[u8]) -> Option<(f64, i128)> {
    let nearest = f64::read_value(bytes)?;
    Some((nearest, if nearest.abs() >= EXACT_BELOW { i128::read_value(bytes)? } else { 0 }))
}

fn write(value: &RawValue, depth: usize, bytes: &mut Vec<u8>) -> Result<(), String> {
    let json = value.get();
    match json.bytes().next() {
        Some(b'n') => bytes.push(NULL),
        Some(b'f') => bytes.push(FALSE),
        Some(b't') => bytes.push(TRUE),
        Some(b'"') => {
            bytes.push(STRING);
            serde_json::from_str::<String>(json).map_err(|error| error.to_string())?.write_value(bytes);
        }
        Some(b'[') if depth == MAX_DEPTH => return Err(format!("at most {MAX_DEPTH} tuples may be nested")),
        Some(b'[') => {
            bytes.push(ARRAY);
            for item in serde_json::from_str::<Vec<&RawValue>>(json).map_err(|error| error.to_string())? {
                write(item, depth + 1, bytes)?;
            }
            bytes.push(END);
        }
        Some(b'{') => return Err("objects have no order: use a number, a string or a tuple".to_owned()),
        _ => {
            let (nearest, distance) =
                number(json).ok_or("a number must fit into 128 bits with a sign, or be a float: use a string")?;
            write_number(nearest, distance, bytes);
        }
    }
    Ok(())
}

fn number(json: &str) -> Option<(f64, i128)> {
    if json.contains(['.', 'e', 'E']) {
        return json.parse::<f64>().ok().filter(|float| float.is_finite()).map(|float| (float, 0));
    }
    json.parse().ok().map(integer)
}

fn integer(integer: i128) -> (f64, i128) {
    let nearest = integer as f64;
    (nearest, integer - nearest as i128)
}

fn read(bytes: &mut &[u8], depth: usize, json: &mut Vec<u8>) -> Option<()> {
    match u8::read_value(bytes)? {
        NULL => json.extend_from_slice(b"null"),
        FALSE => json.extend_from_slice(b"false"),
        TRUE => json.extend_from_slice(b"true"),
        STRING => serde_json::to_writer(json, &String::read_value(bytes)?).ok()?,
        NUMBER => {
            let (nearest, distance) = read_number(bytes)?;
            // After a rollback of the app, its earlier SDK declares a decimal as a float.
            if let Some(decimal) = read_more(nearest, bytes) {
                json.extend_from_slice(decimal.to_string().as_bytes());
            } else if nearest.fract() == 0.0 && nearest.abs() <= i128::MAX as f64 {
                serde_json::to_writer(json, &(nearest as i128).checked_add(distance)?).ok()?;
            } else {
                serde_json::to_writer(json, &nearest).ok()?;
            }
        }
        ARRAY if depth < MAX_DEPTH => {
            json.push(b'[');
            while *bytes.first()? != END {
                read(bytes, depth + 1, json)?;
                json.extend((*bytes.first()? != END).then_some(b','));
            }
            u8::read_value(bytes)?;
            json.push(b']');
        }
        _ => return None,
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_like_their_values_and_are_read_exactly() {
        let text = format!(
            r#"null false true {} -9007199254740993 -9007199254740992 -2.5 -2 0 0.5 9 10 9007199254740991
            9007199254740992 9007199254740993 {} {} "" "\u0000" "a" "ab" "ü" [] [1] [1,"a"] [1,["a"],2] [2]"#,
            i128::MIN,
            i128::MAX - 1,
            i128::MAX
        );
        let mut last = Vec::new();
        for json in text.split_whitespace() {
            let (key, mut shown) = (encode(json).unwrap(), Vec::new());
            let mut rest = &key[..];
            show(&mut rest, &mut shown).unwrap();
            assert_eq!((str::from_utf8(&shown).unwrap(), rest.len()), (json, 0));
            assert!(last < key, "{json}");
            last = key;
        }
        assert_eq!(encode("[5.0, -0.0, 1e18]"), encode("[5,0,1000000000000000000]"));
    }

    fn exact(text: &str) -> Vec<u8> {
        encode_decimal(&decimal(text).unwrap(), false).unwrap()
    }

    #[test]
    fn decimals_sort_by_all_their_digits_whatever_follows_them() {
        let positive =
            "0.12e-299 0.0000033333333333333333333 0.4 0.99999999999999999999 1 1.000000000000001 4.99999999999999
            4.999999999999999999 5 5.0000000000000000001 5.000000000000000001 5.0000000000000000011 5.00000000000001
            9.999999999999999 10 9007199254740992 9007199254740993 25000000000000000000 25000000000000000001
            100000000000000000000000 340282366920938463463374607431768211457 0.1797693134862315e309";
        let negative = positive.split_whitespace().rev().map(|text| format!("-{text}"));
        let mut last = Vec::new();
        for text in negative.chain(["0".to_owned()]).chain(positive.split_whitespace().map(str::to_owned)) {
            let (key, mut shown) = ([exact(&text), vec![NULL]].concat(), Vec::new());
            let mut rest = &key[..];
            show_decimal(&mut rest, &mut shown).unwrap();
            assert_eq!((str::from_utf8(&shown).unwrap(), rest), (text.as_str(), &[NULL][..]));
            assert!(last < exact(&text), "{text}");
            last = [exact(&text), vec![u8::MAX]].concat();
        }
        assert_eq!(exact(r#""5.00""#), exact("0.5E+1"));
        for text in ["1e309", "-1e-400"] {
            assert!(encode_decimal(&decimal(text).unwrap(), false).is_err(), "{text}");
        }
    }

    #[test]
    fn short_and_rounded_decimals_have_the_entries_of_earlier_releases() {
        for text in ["0.0", "-19.99", "123456789012345.0", "1e23"] {
            assert_eq!(Ok(exact(text)), encode(text));
        }
        let long = decimal("25000000000000000001").unwrap();
        assert_eq!(encode_decimal(&long, true), encode("2.5e19"));
        assert_eq!(exact("-2.0000000000000007"), [4, 63, 255, 255, 255, 255, 255, 255, 254, 255, !b'0', !b'7', 255]);
    }

    #[test]
    fn a_searched_number_has_its_exact_place_among_integers() {
        let searched = |text| encode_among_integers(&decimal(text).unwrap());
        assert_eq!(Ok(searched("9007199254740993.0")), encode("9007199254740993"));
        assert_eq!(Ok(searched("1e23")), encode("100000000000000000000000"));
        for (text, below) in [("5.000000000000000001", 5), ("-1e-30", -1), ("1e999", i128::MAX)] {
            assert!([encode(&below.to_string()).unwrap(), vec![MORE - 1]].concat() < searched(text), "{text}");
            assert!(below.checked_add(1).is_none_or(|above| searched(text) < encode(&above.to_string()).unwrap()));
        }
        assert!(searched("-1e999") < encode(&i128::MIN.to_string()).unwrap());
    }

    #[test]
    fn a_value_without_an_exact_key_is_refused() {
        for json in ["{}", "1e999", "[[[[[[[[[1]]]]]]]]]", "nothing", u128::MAX.to_string().as_str()] {
            assert!(encode(json).is_err(), "{json}");
        }
    }

    #[test]
    fn the_encoding_never_changes() {
        let expected = [6, 1, 2, 3, 4, 192, 0, 0, 0, 0, 0, 0, 0, 5, 97, 0, 0, 0];
        assert_eq!(encode(r#"[null,false,true,2,"a"]"#).unwrap(), expected);
    }
}
