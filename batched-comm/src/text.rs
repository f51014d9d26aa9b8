//! Decodes text files. Besides plain UTF-8, this module accepts UTF-8 and UTF-16 files that begin with a byte-order
//! mark. Windows programs save such files. The other crates of this workspace use this module, too.

use std::borrow::Cow;
use std::path::Path;
use std::{fs, io};

use encoding_rs::{Encoding, UTF_8};

/// The encoding of the text is not supported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the text is neither UTF-8, nor UTF-16 with a byte-order mark: save it as UTF-8")]
pub struct NotText;

/// Decodes the text, and removes the byte-order mark.
///
/// # Errors
/// If the text is neither UTF-8, nor UTF-16 with a byte-order mark.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (encoding, mark_bytes) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    let text = encoding.decode_without_bom_handling_and_without_replacement(&bytes[mark_bytes..]);
    // Reject NUL characters: they indicate UTF-32, or UTF-16 without a byte-order mark.
    text.filter(|text| !text.contains('\0')).ok_or(NotText)
}

/// Reads a text file.
///
/// # Errors
/// If the file cannot be read, or if [`decode`] does not support its encoding.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let text = decode(&fs::read(path)?).map(Cow::into_owned);
    text.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_read_as_windows_saves_it() {
        let text = "name = \"ü\"\r\n😀";
        let utf_16 = |mark: &[u8], bytes: fn(u16) -> [u8; 2]| {
            [mark, &text.encode_utf16().flat_map(bytes).collect::<Vec<_>>()].concat()
        };
        let saved = [
            text.into(),
            format!("\u{feff}{text}").into_bytes(),
            utf_16(b"\xff\xfe", u16::to_le_bytes),
            utf_16(b"\xfe\xff", u16::to_be_bytes),
        ];
        for bytes in &saved {
            assert_eq!(decode(bytes).as_deref(), Ok(text), "{bytes:?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
        let others: [&[u8]; 6] = [
            b"name = \"\xfc\"",
            &utf_16(b"", u16::to_le_bytes),
            b"\xff\xfea\0\0\0",
            b"\xff\xfea",
            b"\xff\xfe\x00\xd8",
            b"\0\0\xfe\xff\0\0\0a",
        ];
        for bytes in others {
            assert_eq!(decode(bytes), Err(NotText), "{bytes:?}");
        }
    }
}
