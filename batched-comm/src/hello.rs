//! The wire format of the hello and its answer. The node that dials sends a *hello* to identify itself, and the other
//! node accepts or refuses the connection in its *answer*. These are the first bytes in each direction.
//!
//! **Other versions read this format, so it must not change. The tests below check the exact bytes.**
//!
//! ```text
//! magic 4 | version u16 | bytes u16 | code u8 | flags u8 | name_bytes u16 | text_bytes u16 | forms u16,
//! cluster u128 | generation u64 | instance u64, name, text, zeros to 16
//! ```
//!
//! `bytes` is the total length, and "zeros to 16" is padding to a multiple of 16 bytes. `cluster` and `generation`
//! identify the sender's cluster. `instance` is the sender's *instance number*, which changes with each restart. In a
//! hello, `code` is the [`Purpose`] of the connection. In an answer, `code` is zero if the connection is accepted. If
//! the connection is refused, `code` is the number of a [`Refusal`], and `text` explains the refusal. The first eight
//! bytes have the same layout in all versions. So two nodes of different versions can read each other's version.
//!
//! The bits of `flags` describe the sender. Bit `0x1` is set if the sender belongs to a cluster. Bit `0x2` is set if it
//! can decompress LZ4, and bit `0x4` if it can decompress zstd. A node uses only algorithms that the other node can
//! decompress. Bit `0x8` is set if the sender is a *client*: an endpoint that cannot be dialled. A client may use the
//! same certificate, and thus the same `name`, as other processes. Bit `0x10` is set if the sender reads
//! [outlines](crate::outline), which describe the types of messages. Bit `0x20` is set if it also accepts
//! [flows](crate::flow). A peer without these two bits is refused.
//!
//! `forms` is the sender's [`FORMS`]. Releases before forms 7 send 0.

use thiserror::Error;

use crate::compression::Compressions;
use crate::error::Refusal;
use crate::frame;
use crate::name::{ClusterId, NodeName};

/// The version of the whole wire protocol.
pub(crate) const VERSION: u16 = 1;

/// The number of this release's data formats. The crates above use it to recognize nodes of older releases.
pub const FORMS: u16 = 7;

/// The maximum length of a hello or an answer.
pub(crate) const MAX_HELLO_BYTES: usize = 1024;

/// The length of the prefix of a hello or an answer. The prefix has the magic bytes, the version and the total length.
pub(crate) const PREFIX_BYTES: usize = 8;

const FIXED_BYTES: usize = 48;
const MAX_TEXT_BYTES: usize = 512;
const HELLO_MAGIC: [u8; 4] = *b"BChi";
const ANSWER_MAGIC: [u8; 4] = *b"BCre";
// The flags. A reader ignores unknown flags.
const HAS_CLUSTER: u8 = 1;
const UNPACKS_LZ4: u8 = 2;
const UNPACKS_ZSTD: u8 = 4;
const IS_CLIENT: u8 = 8;
const HAS_OUTLINES_AND_FLOWS: u8 = 16 | 32;

/// The purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Purpose {
    /// The connection carries messages.
    Lane = 1,
    /// The connection carries bulk transfers.
    Bulk = 2,
    /// The dialling node only asks for the other node's name.
    Probe = 3,
}

/// The data that a node sends about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Introduction {
    /// The name in the node's certificate. After validating a hello, the receiver replaces this name with the result of
    /// [`Introduction::known_as`], which adds the instance number if the sender is a client.
    pub name: NodeName,
    pub is_client: bool,
    /// The node's [`FORMS`]; `None` if its release has no outlines or flows.
    pub forms: Option<u16>,
    pub cluster: Option<ClusterId>,
    pub instance: u64,
    /// The compression algorithms that the node can decompress.
    pub compressions: Compressions,
}

impl Introduction {
    /// The name by which peers know this node. Several clients can share a certificate, so a client's name also
    /// includes its instance number.
    pub(crate) fn known_as(&self) -> NodeName {
        if self.is_client { self.name.of_client(self.instance) } else { self.name.clone() }
    }
}

/// The reason why received bytes are not a valid hello or answer in this protocol version.
#[derive(Debug, PartialEq, Eq, Error)]
pub(crate) enum HelloError {
    #[error("protocol version {given} is not supported, only {VERSION} is")]
    Version { given: u16 },
    #[error("{0}")]
    Malformed(&'static str),
}

/// Encodes a hello. `own` describes this node.
pub(crate) fn encode_hello(own: &Introduction, purpose: Purpose) -> Vec<u8> {
    encode(HELLO_MAGIC, purpose as u8, own, "")
}

/// Encodes the answer to a hello. `own` describes this node.
pub(crate) fn encode_answer(own: &Introduction, answer: Result<(), &Refusal>) -> Vec<u8> {
    match answer {
        Ok(()) => encode(ANSWER_MAGIC, 0, own, ""),
        Err(refusal) => encode(ANSWER_MAGIC, refusal_code(refusal), own, &refusal.to_string()),
    }
}

/// Reads the total length of a hello or an answer from its first bytes.
pub(crate) fn length(prefix: &[u8; PREFIX_BYTES]) -> Result<usize, HelloError> {
    let magic = [prefix[0], prefix[1], prefix[2], prefix[3]];
    if magic != HELLO_MAGIC && magic != ANSWER_MAGIC {
        return Err(HelloError::Malformed("its first bytes are wrong"));
    }
    let bytes = usize::from(u16::from_le_bytes([prefix[6], prefix[7]]));
    if !(PREFIX_BYTES..=MAX_HELLO_BYTES).contains(&bytes) {
        return Err(HelloError::Malformed("its length is out of range"));
    }
    Ok(bytes)
}

/// Decodes a hello. Returns the introduction of its sender, and the purpose of the connection.
pub(crate) fn decode_hello(bytes: &[u8]) -> Result<(Introduction, Purpose), HelloError> {
    let (code, introduction, _) = decode(HELLO_MAGIC, bytes)?;
    let purpose = match code {
        1 => Purpose::Lane,
        2 => Purpose::Bulk,
        3 => Purpose::Probe,
        _ => return Err(HelloError::Malformed("its purpose is not known")),
    };
    Ok((introduction, purpose))
}

/// Decodes the answer to this node's hello. `own` describes this node. Returns the other node's introduction, and
/// whether that node has accepted the connection.
pub(crate) fn decode_answer(
    bytes: &[u8],
    own: &Introduction,
) -> Result<(Introduction, Result<(), Refusal>), HelloError> {
    let (code, introduction, text) = decode(ANSWER_MAGIC, bytes)?;
    let answer = match (code, own.cluster, introduction.cluster) {
        (0, _, _) => Ok(()),
        (2, Some(given), Some(own)) => Err(Refusal::OtherCluster { given, own }),
        (4, _, _) => Err(Refusal::OwnName { name: own.name.clone() }),
        (5, _, _) => Err(Refusal::Duplicate),
        (6, _, _) => Err(Refusal::Busy),
        (7, _, _) => Err(Refusal::ShuttingDown),
        (code, _, _) => Err(Refusal::Other { code, reason: text }),
    };
    Ok((introduction, answer))
}

fn refusal_code(refusal: &Refusal) -> u8 {
    match refusal {
        Refusal::OtherVersion { .. } => 1,
        Refusal::OtherCluster { .. } => 2,
        Refusal::WrongName { .. } => 3,
        Refusal::OwnName { .. } => 4,
        Refusal::Duplicate => 5,
        Refusal::Busy => 6,
        Refusal::ShuttingDown => 7,
        Refusal::Malformed(_) => 8,
        Refusal::OlderRelease { .. } => 9,
        Refusal::ListedClient { .. } => 10,
        Refusal::Other { code, .. } => *code,
    }
}

fn encode(magic: [u8; 4], code: u8, own: &Introduction, text: &str) -> Vec<u8> {
    let name = own.name.as_str();
    let cut = (0..=MAX_TEXT_BYTES.min(text.len())).rev().find(|at| text.is_char_boundary(*at));
    let text = &text[..cut.unwrap_or(0)];
    let cluster = own.cluster.unwrap_or(ClusterId { id: 0, generation: 0 });
    let bytes = (FIXED_BYTES + name.len() + text.len()).next_multiple_of(16);
    let mut out = Vec::with_capacity(bytes);
    out.extend_from_slice(&magic);
    out.extend_from_slice(&VERSION.to_le_bytes());
    // The length fits into a `u16`: the fixed part has 48 bytes, the name at most 128, and the text at most 512.
    out.extend_from_slice(&(bytes as u16).to_le_bytes());
    out.push(code);
    let flags = [
        (own.cluster.is_some(), HAS_CLUSTER),
        (own.compressions.lz4, UNPACKS_LZ4),
        (own.compressions.zstd, UNPACKS_ZSTD),
        (own.is_client, IS_CLIENT),
        (own.forms.is_some(), HAS_OUTLINES_AND_FLOWS),
    ];
    out.push(flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum());
    out.extend_from_slice(&(name.len() as u16).to_le_bytes());
    out.extend_from_slice(&(text.len() as u16).to_le_bytes());
    out.extend_from_slice(&own.forms.unwrap_or(0).to_le_bytes());
    out.extend_from_slice(&frame::encode_cluster(cluster));
    out.extend_from_slice(&own.instance.to_le_bytes());
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(text.as_bytes());
    out.resize(bytes, 0);
    out
}

fn decode(magic: [u8; 4], bytes: &[u8]) -> Result<(u8, Introduction, String), HelloError> {
    let short = HelloError::Malformed("it is too short");
    let Some(prefix) = bytes.first_chunk::<PREFIX_BYTES>() else { return Err(short) };
    if prefix[..4] != magic {
        return Err(HelloError::Malformed("its first bytes are wrong"));
    }
    let version = u16::from_le_bytes([prefix[4], prefix[5]]);
    if version != VERSION {
        return Err(HelloError::Version { given: version });
    }
    let Some(fixed) = bytes.first_chunk::<FIXED_BYTES>() else { return Err(short) };
    let number = |at: usize| usize::from(u16::from_le_bytes([fixed[at], fixed[at + 1]]));
    let name_end = FIXED_BYTES + number(10);
    let text_end = name_end + number(12);
    let text_at = |from, to| bytes.get(from..to).and_then(|text| std::str::from_utf8(text).ok());
    let name = text_at(FIXED_BYTES, name_end)
        .and_then(|name| name.parse().ok())
        .ok_or(HelloError::Malformed("its name is not a valid node name"))?;
    let text = text_at(name_end, text_end).ok_or(HelloError::Malformed("its text is not valid UTF-8"))?;
    let has = |flag: u8| fixed[9] & flag == flag;
    let cluster = frame::decode_cluster(&fixed[16..40]).ok().filter(|_| has(HAS_CLUSTER));
    let compressions = Compressions { lz4: has(UNPACKS_LZ4), zstd: has(UNPACKS_ZSTD) };
    let (is_client, instance) = (has(IS_CLIENT), frame::number_u64(fixed, 40));
    let forms = has(HAS_OUTLINES_AND_FLOWS).then(|| u16::from_le_bytes([fixed[14], fixed[15]]));
    let node = Introduction { name, is_client, forms, cluster, instance, compressions };
    Ok((fixed[8], node, text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(cluster: Option<u128>) -> Introduction {
        let cluster = cluster.map(|id| ClusterId { id, generation: 3 });
        let (name, compressions) = ("n1".parse().unwrap(), Compressions::default());
        Introduction { name, is_client: false, forms: None, cluster, instance: 0x1122, compressions }
    }

    #[test]
    fn golden_flags() {
        let mut table = String::new();
        for (cluster, lz4, zstd, is_client) in [
            (None, false, false, false),
            (Some(1), false, false, false),
            (None, true, false, false),
            (Some(1), true, true, false),
            (None, false, false, true),
        ] {
            let node = Introduction { compressions: Compressions { lz4, zstd }, is_client, ..own(cluster) };
            let mut bytes = encode_hello(&node, Purpose::Lane);
            table += &format!("{cluster:?} lz4 {lz4} zstd {zstd} client {is_client}: {}\n", bytes[9]);
            // A flag of a later version is ignored.
            bytes[9] |= 0xc0;
            assert_eq!(decode_hello(&bytes), Ok((node.clone(), Purpose::Lane)));
            let answer = encode_answer(&node, Ok(()));
            assert_eq!((answer[9], decode_answer(&answer, &own(None))), (bytes[9] & 15, Ok((node, Ok(())))));
        }
        expect_test::expect![[r#"
            None lz4 false zstd false client false: 0
            Some(1) lz4 false zstd false client false: 1
            None lz4 true zstd false client false: 2
            Some(1) lz4 true zstd true client false: 7
            None lz4 false zstd false client true: 8
        "#]]
        .assert_eq(&table);
        let node = Introduction { forms: Some(7), ..own(None) };
        let mut bytes = encode_hello(&node, Purpose::Lane);
        assert_eq!((bytes[9], &bytes[14..16], decode_hello(&bytes)), (0x30, &[7, 0][..], Ok((node, Purpose::Lane))));
        bytes[9] = 0x10;
        assert_eq!(decode_hello(&bytes).unwrap().0.forms, None, "both bits are needed");
    }

    #[test]
    fn golden_bytes() {
        let bytes = encode_hello(&own(Some(0xab)), Purpose::Lane);
        let lines: Vec<_> =
            bytes.chunks(16).map(|line| line.iter().map(|b| format!("{b:02x}")).collect::<String>()).collect();
        expect_test::expect![[r#"
            42436869010040000101020000000000
            ab000000000000000000000000000000
            03000000000000002211000000000000
            6e310000000000000000000000000000"#]]
        .assert_eq(&lines.join("\n"));
    }

    #[test]
    fn hellos_and_answers_survive_a_round_trip() {
        for cluster in [None, Some(7)] {
            let bytes = encode_hello(&own(cluster), Purpose::Probe);
            assert_eq!(length(bytes.first_chunk().unwrap()), Ok(bytes.len()));
            assert_eq!(decode_hello(&bytes), Ok((own(cluster), Purpose::Probe)));
        }
        let answers = [
            Ok(()),
            Err(Refusal::Duplicate),
            Err(Refusal::OtherCluster { given: own(Some(1)).cluster.unwrap(), own: own(Some(7)).cluster.unwrap() }),
        ];
        for answer in answers {
            let bytes = encode_answer(&own(Some(7)), answer.as_ref().copied());
            let (node, decoded) = decode_answer(&bytes, &own(Some(1))).unwrap();
            assert_eq!((node, decoded), (own(Some(7)), answer));
        }
        let long = Refusal::Malformed("ä".repeat(1000));
        let bytes = encode_answer(&own(None), Err(&long));
        assert!(bytes.len() <= MAX_HELLO_BYTES);
        assert!(decode_answer(&bytes, &own(None)).unwrap().1.is_err());
    }

    #[test]
    fn garbage_is_refused_and_never_panics() {
        let good = encode_hello(&own(Some(7)), Purpose::Lane);
        for offset in 0..good.len() {
            for value in [0, 1, 0x7f, 0xff] {
                let mut bytes = good.clone();
                bytes[offset] = value;
                let _ = length(bytes.first_chunk().unwrap());
                let _ = decode_hello(&bytes);
                let _ = decode_hello(&bytes[..offset]);
            }
        }
        let mut later = good.clone();
        later[4] = 9;
        assert_eq!(decode_hello(&later), Err(HelloError::Version { given: 9 }));
        let mut long = good.clone();
        long[7] = 0xff;
        assert!(length(long.first_chunk().unwrap()).is_err());
    }
}
