//! Properties that must hold for any received bytes. The fuzz targets in `fuzz/` check them, and unit tests also check
//! them on the fuzz targets' seed inputs. This module is not part of normal builds.

use rkyv::util::AlignedVec;

use crate::batcher::{Batcher, Batches};
use crate::compression::{Compressions, Unpacker};
use crate::config::{Batching, MAX_BATCH_BYTES, MAX_MESSAGE_BYTES};
use crate::content::choose_copy;
use crate::error::Refusal;
use crate::frame::{self, ALIGNMENT, BATCH_HEADER_BYTES, Frame, MAX_BATCH_FRAMES_BYTES};
use crate::hello::{self, Introduction, MAX_HELLO_BYTES, PREFIX_BYTES};
use crate::lane_outlines::ReceivedOutlines;
use crate::name::ClusterId;
use crate::outline::Outline;

/// Decodes `bytes` as a sequence of batches, as the receiving side of a connection does.
///
/// # Panics
/// If a decoder violates one of the following properties. All lengths must be within their limits. Given only a prefix
/// of the input, the decoder must either report an incomplete batch, or return the same result as for the whole input.
/// Everything that was decoded must survive a round trip through the encoder and the decoder.
pub fn frame_decoder(bytes: &[u8]) {
    let mut rest = bytes;
    let mut unpacker = Unpacker::default();
    let complete = loop {
        check_prefixes(rest);
        match frame::next_batch(rest) {
            Ok(Some(batch)) => {
                assert!(batch.total_bytes.is_multiple_of(ALIGNMENT), "the next batch stays aligned");
                assert!((BATCH_HEADER_BYTES..=rest.len()).contains(&batch.total_bytes));
                assert!(batch.total_bytes <= BATCH_HEADER_BYTES + MAX_BATCH_FRAMES_BYTES);
                let Ok(frames) = batch.frames(&mut unpacker) else { break false };
                let read: Vec<_> = frames.collect();
                let raw_bytes = BATCH_HEADER_BYTES + batch.raw_bytes;
                assert!(raw_bytes <= BATCH_HEADER_BYTES + MAX_BATCH_FRAMES_BYTES);
                assert!(read.len() <= raw_bytes / ALIGNMENT, "the batch's length limits the number of frames");
                let ended = read.iter().position(Result::is_err);
                assert!(ended.is_none_or(|at| at + 1 == read.len()), "nothing comes after an error");
                let is_whole = ended.is_none();
                let frames: Vec<_> = read.into_iter().filter_map(Result::ok).collect();
                check_frames(&frames);
                if !is_whole {
                    break false;
                }
                rest = &rest[batch.total_bytes..];
            }
            Ok(None) => break true,
            Err(_) => break false,
        }
    };
    if complete {
        assert!(rest.len() < BATCH_HEADER_BYTES + MAX_BATCH_FRAMES_BYTES, "a complete batch is always read");
    }
}

fn check_frames(frames: &[Frame<'_>]) {
    let mut outlines = ReceivedOutlines::default();
    for frame in frames {
        if outlines.receive(frame.tag).is_ok()
            && let Some(announced) = outlines.label(frame.tag.number).announced()
        {
            check_outline(&announced.text, frame.body);
        }
        assert!(frame.body.len() <= MAX_MESSAGE_BYTES);
        if frame.head.kind == frame::Kind::Cluster
            && let Ok(cluster) = frame::decode_cluster(frame.body)
        {
            assert_eq!(frame::encode_cluster(cluster)[..], *frame.body);
        }
    }
    check_round_trip(frames);
}

/// The receiver's outline, with which all received outlines are compared.
const OUTLINE: &str = "# converted 2\nmessage\t1\tbody\t1\tu8\nmessage\t2\tbody\t8\t#0\n\tA\n\t\t\n\t\t\ta\tVec<#0>\n";

fn check_outline(text: &str, body: &[u8]) {
    let (Some(own), Some(sender)) = (Outline::parse(OUTLINE), Outline::parse(text)) else { return };
    if let Ok((version, archive)) = own.accept(&sender).and_then(|agreement| choose_copy(&agreement.read_as, body)) {
        assert!((1..=2).contains(&version), "only a known version is read");
        assert!((archive.as_ptr() as usize - body.as_ptr() as usize).is_multiple_of(ALIGNMENT));
    }
}

/// Checks that decoding a prefix of `bytes` either reports an incomplete batch, or gives the same result as decoding
/// all of `bytes`.
fn check_prefixes(bytes: &[u8]) {
    let whole = frame::next_batch(bytes);
    for cut in [bytes.len() / 2, bytes.len().saturating_sub(1), BATCH_HEADER_BYTES] {
        let Some(part) = bytes.get(..cut) else { continue };
        match frame::next_batch(part) {
            Ok(None) => {}
            verdict => assert_eq!(verdict, whole, "{cut} of {} bytes", bytes.len()),
        }
    }
}

fn check_round_trip(frames: &[Frame<'_>]) {
    let limits = Batching::default().with_max_batch_bytes(MAX_BATCH_BYTES);
    let Ok(limits) = limits.and_then(|limits| limits.with_max_batch_messages(u16::MAX.into())) else { return };
    let mut batcher = Batcher::default();
    for frame in frames {
        let pushed = batcher.push(&frame.head, frame.tag, &limits, MAX_MESSAGE_BYTES, &|buffer: &mut AlignedVec| {
            buffer.extend_from_slice(frame.body);
            Ok(())
        });
        assert!(pushed.is_ok(), "{:?} was read, but cannot be written", frame.head);
    }
    let written = batcher.take(Batches::default());
    let mut rest = &written.buffer[..];
    let mut left = frames;
    let mut unpacker = Unpacker::default();
    while !rest.is_empty() {
        let batch = match frame::next_batch(rest) {
            Ok(Some(batch)) => batch,
            other => panic!("a written batch cannot be read: {other:?}"),
        };
        let again: Result<Vec<_>, _> = match batch.frames(&mut unpacker) {
            Ok(again) => again.collect(),
            Err(error) => panic!("the frames of a written batch cannot be read: {error}"),
        };
        let (expected, later) = left.split_at(batch.messages as usize);
        assert_eq!(again.as_deref(), Ok(expected));
        left = later;
        rest = &rest[batch.total_bytes..];
    }
    assert!(left.is_empty());
}

/// Decodes `bytes` twice: as a *hello*, which is the first message on a connection, and as the answer to a hello.
///
/// # Panics
/// If a decoder violates one of the following properties. All lengths must be within their limits. Everything that was
/// decoded must survive a round trip through the encoder and the decoder.
pub fn hello(bytes: &[u8]) {
    if let Some(prefix) = bytes.first_chunk::<PREFIX_BYTES>()
        && let Ok(length) = hello::length(prefix)
    {
        assert!((PREFIX_BYTES..=MAX_HELLO_BYTES).contains(&length));
    }
    if let Ok((node, purpose)) = hello::decode_hello(bytes) {
        let written = hello::encode_hello(&node, purpose);
        check_length(&written);
        assert_eq!(hello::decode_hello(&written), Ok((node, purpose)));
    }
    let Ok(name) = "own".parse() else { return };
    let own = Introduction {
        name,
        is_client: false,
        forms: Some(crate::hello::FORMS),
        cluster: Some(ClusterId { id: 1, generation: 2 }),
        instance: 3,
        compressions: Compressions::default(),
    };
    for own in [Introduction { cluster: None, ..own.clone() }, own] {
        let Ok((node, answer)) = hello::decode_answer(bytes, &own) else { continue };
        let written = hello::encode_answer(&node, answer.as_ref().copied());
        check_length(&written);
        match (hello::decode_answer(&written, &own), &answer) {
            // Compare only the codes of the refusals, not their texts. A round trip changes the text of a
            // `Refusal::Other`, because encoding prepends the code to the text.
            (Ok((again, Err(Refusal::Other { code, .. }))), Err(Refusal::Other { code: first, .. })) => {
                assert_eq!((&again, code), (&node, *first));
            }
            (again, _) => assert_eq!(again, Ok((node, answer))),
        }
    }
}

/// Checks that the length field in `written` is correct, and that a receiver would accept this length.
fn check_length(written: &[u8]) {
    let length = written.first_chunk::<PREFIX_BYTES>().map(hello::length);
    assert_eq!(length, Some(Ok(written.len())));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;
    use std::path::{Path, PathBuf};

    use super::*;
    use crate::compression::Packer;
    use crate::config::Compression;
    use crate::frame::{Head, Kind, Tag};
    use crate::hello::Purpose;

    const CALL: Head<'static> = Head { kind: Kind::Call, mailbox: "in", type_number: 7, call: 1 << 32 };
    const CASTS: Head<'static> = Head { kind: Kind::CastMany, mailbox: "in,echo", type_number: 7, call: 0 };
    const REPLY: Head<'static> = Head { kind: Kind::Reply, mailbox: "", type_number: 0, call: 1 << 32 };
    const REFUSED: Head<'static> = Head { kind: Kind::Refused, mailbox: "", type_number: 2, call: 1 << 32 };
    const CLUSTER: Head<'static> = Head { kind: Kind::Cluster, mailbox: "", type_number: 0, call: 0 };

    fn batches(frames: &[(Head<'_>, &[u8])], limits: &Batching) -> Vec<u8> {
        let mut batcher = Batcher::default();
        for (head, body) in frames {
            let body = |buffer: &mut rkyv::util::AlignedVec| {
                buffer.extend_from_slice(body);
                Ok(())
            };
            batcher.push(head, Tag::default(), limits, MAX_MESSAGE_BYTES, &body).unwrap();
        }
        batcher.take(Batches::default()).buffer.to_vec()
    }

    /// The fuzzers' seed inputs, by file path: examples of the hellos, answers and batches that nodes send.
    fn seeds() -> BTreeMap<PathBuf, Vec<u8>> {
        let cluster = ClusterId { id: 5, generation: 1 };
        let node = |cluster| Introduction {
            name: "n1".parse().unwrap(),
            is_client: false,
            forms: Some(crate::hello::FORMS),
            cluster,
            instance: 9,
            compressions: Compressions::default(),
        };
        let one = Batching::default().with_max_batch_messages(1).unwrap();
        let all: [(Head<'_>, &[u8]); 5] = [
            (CALL, b"ask"),
            (CASTS, &[1; 40]),
            (REPLY, b"answer"),
            (REFUSED, b""),
            (CLUSTER, &frame::encode_cluster(cluster)),
        ];
        let mut cut = batches(&all, &Batching::default());
        cut.truncate(40);
        let packed = |compression| {
            let bytes = batches(&[(CASTS, &[7; 600])], &Batching::default());
            let mut out = rkyv::util::AlignedVec::<ALIGNMENT>::new();
            let batch = frame::next_batch(&bytes).unwrap().unwrap();
            batch.pack(compression, &mut Packer::default(), &mut out);
            out.to_vec()
        };
        let (mut outlined, tag) = (Batcher::default(), Tag { number: 1, outline: OUTLINE.as_bytes() });
        let two_empty_copies = |buffer: &mut AlignedVec| {
            buffer.extend_from_slice(&[0; 32]);
            Ok(())
        };
        outlined.push(&CALL, tag, &one, MAX_MESSAGE_BYTES, &two_empty_copies).unwrap();
        let frames = [
            ("lz4", packed(Compression::Lz4)),
            #[cfg(feature = "zstd")]
            ("zstd", packed(Compression::Zstd)),
            ("one_batch", batches(&all, &Batching::default())),
            ("a_batch_each", batches(&all, &one)),
            ("cut", cut),
            ("outline", outlined.take(Batches::default()).buffer.to_vec()),
            ("empty_batch", frame::batch_header(0, 0).to_vec()),
        ];
        let refused = Refusal::Malformed("no".into());
        let others = Refusal::OtherCluster { given: cluster, own: cluster };
        let hellos = [
            ("lane", hello::encode_hello(&node(None), Purpose::Lane)),
            ("bulk_of_cluster", hello::encode_hello(&node(Some(cluster)), Purpose::Bulk)),
            ("accepted", hello::encode_answer(&node(Some(cluster)), Ok(()))),
            ("refused", hello::encode_answer(&node(None), Err(&refused))),
            ("other_cluster", hello::encode_answer(&node(Some(cluster)), Err(&others))),
        ];
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/seeds");
        let frames = frames.map(|(name, bytes)| (dir.join("frame_decoder").join(name), bytes));
        let hellos = hellos.map(|(name, bytes)| (dir.join("hello").join(name), bytes));
        frames.into_iter().chain(hellos).collect()
    }

    /// To regenerate the seed files, run this test with `UPDATE_EXPECT=1` in the environment.
    #[test]
    fn the_seed_files_match_the_current_encoding() {
        for (path, bytes) in seeds() {
            if std::env::var_os("UPDATE_EXPECT").is_some() {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(&path, &bytes).unwrap();
            }
            let found = fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            assert_eq!(found, bytes, "{}: run the test with UPDATE_EXPECT=1", path.display());
        }
    }

    #[test]
    fn the_properties_hold_for_every_seed_with_any_byte_changed() {
        for seed in seeds().into_values() {
            for at in 0..seed.len() {
                for value in [0, 1, 2, 6, 16, 0x7f, 0xff, seed[at] ^ 0x10] {
                    let mut bytes = seed.clone();
                    bytes[at] = value;
                    frame_decoder(&bytes);
                    hello(&bytes);
                }
                frame_decoder(&seed[..at]);
                hello(&seed[..at]);
            }
        }
    }
}
