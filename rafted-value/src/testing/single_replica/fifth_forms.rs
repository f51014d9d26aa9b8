//! Tests an export, a remembered reply, and the files `types` and `verified` against the bytes that the release of
//! forms 5 has written. Never record `fifth_forms.txt` again, because only that release can show what it has written.

use std::collections::BTreeMap;
use std::fs;

use bytes::Bytes;
use versioned_types::Record;

use crate::blocks::{BlockWriter, FileError};
use crate::exported::{self, ExportedValue};
use crate::status::ReplicaId;
use crate::storage::store::Store;
use crate::value::erased_value::{AnyValue, ValueFactory};
use crate::value::wire::{decode, encode_to_vec};
use crate::value::{Context, LogTime, Value, conversions, kept_outcome};

const STORED: &str = include_str!("fifth_forms.txt");

/// Defines one program's types. The samples depend on the program `released`, so its types must not change.
macro_rules! program {
    ($name:ident, { $($state:tt)* }, { $($reply:tt)* }) => {
        mod $name {
            crate::messages! {
                #[derive(Default)]
                pub struct Words { pub words: Vec<String>, #[since(2)] pub letters: u64, $($state)* }
                #[derive(Default)]
                pub struct Added { pub words: u32, #[since(2)] pub letters: u64, $($reply)* }
            }

            impl crate::Value for Words {
                const RUNS_ON_LEADER: bool = false;
                crate::versions!();
                type Command = String;
                type Reply = Added;
                type Query = ();
                type Answer = ();

                fn command(&mut self, word: String) -> Added {
                    let mut added = Added::default();
                    self.letters += word.len() as u64;
                    self.words.push(word);
                    (added.words, added.letters) = (self.words.len() as u32, self.letters);
                    added
                }

                fn query(&self, (): ()) {}
            }
        }
    };
}

program!(released, {}, {});
program!(later, { #[since(3)] pub removed: u64 }, { #[since(3)] pub removed: u64 });
program!(unmarked, { pub removed: u64 }, {});

const WORD: &str = "a rather long word";

/// Returns the samples of one kind.
fn stored(kind: &str) -> Vec<Vec<u8>> {
    let byte = |hex: &[u8]| u8::from_str_radix(str::from_utf8(hex).unwrap(), 16).unwrap();
    let lines = STORED.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '));
    let samples = Vec::from_iter(lines.map(|hex| hex.as_bytes().chunks(2).map(byte).collect()));
    assert!(!samples.is_empty(), "{kind}");
    samples
}

/// Returns the lines of a record of types that the release of forms 5 knows. It skips all others.
fn without_defaults(text: &[u8]) -> Vec<String> {
    str::from_utf8(text).unwrap().lines().filter(|line| !line.starts_with("\tdefault\t")).map(str::to_owned).collect()
}

fn factory<V: Value>() -> ValueFactory {
    ValueFactory::of::<V>(None).called("words")
}

/// Returns the value after one command, and the remembered outcome of that command.
fn after_command() -> (Box<dyn AnyValue>, Bytes) {
    let (mut value, command) = (factory::<released::Words>().create(), encode_to_vec(&WORD.to_owned()).unwrap());
    let Ok((kept, _)) = value.command(&Context::new(LogTime::default(), 1, None), 2, &command) else { panic!() };
    (value, kept)
}

async fn export() -> Vec<u8> {
    let (value, mut blocks, mut file) = (after_command().0.freeze(2), Vec::new(), Vec::new());
    let mut send = |body| {
        blocks.push(body);
        true
    };
    exported::write(&*value, &factory::<released::Words>(), &mut send).unwrap();
    let mut writer = BlockWriter::begin(&mut file, exported::FORMAT).await.unwrap();
    for body in blocks {
        writer.write(&body).await.unwrap();
    }
    writer.finish().await.unwrap();
    file
}

async fn import<V: Value>() -> Result<V, FileError> {
    let exported = ExportedValue::read(&mut &stored("export")[0][..], factory::<V>()).await?;
    let value = exported.into_value(factory::<V>()).await?;
    let value = value.read(|version, pieces| factory::<V>().restore(version, pieces)).unwrap();
    Ok(value.as_any().downcast_ref::<V>().unwrap().clone())
}

fn damaged() -> BTreeMap<ReplicaId, String> {
    [(0xab, "a checksum is wrong"), (u64::MAX, "x")].map(|(id, why)| (ReplicaId::new(id).unwrap(), why.into())).into()
}

const VERIFIED_AT: Option<LogTime> = Some(LogTime::from_millis(1_700_000_000_123));

/// Returns the files `types` and `verified` of a new store.
async fn files() -> [Vec<u8>; 2] {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), "n1").await.unwrap();
    store.check_types(vec![("words".into(), factory::<released::Words>(), Vec::new())]).await.unwrap();
    store.set_verified(VERIFIED_AT, &damaged()).await.unwrap();
    store.close().await;
    ["types", "verified"].map(|name| fs::read(dir.path().join(name)).unwrap())
}

#[tokio::test]
async fn an_export_is_imported_by_each_program_whose_types_fit() {
    assert_eq!(import().await, Ok(released::Words { words: vec![WORD.into()], letters: 18 }));
    assert_eq!(import().await, Ok(later::Words { words: vec![WORD.into()], letters: 18, removed: 0 }));
    let refusal = import::<unmarked::Words>().await.unwrap_err().to_string();
    assert!(refusal.contains("version 2 of `words`"), "{refusal}");
    // Only the first block differs, because its types now include the default of `letters`.
    let (sample, file) = (stored("export").remove(0), export().await);
    let head_end = |file: &[u8]| 32 + usize::from(file[24]);
    assert_eq!((&file[..24], &file[head_end(&file)..][..62]), (&sample[..24], &sample[head_end(&sample)..][..62]));
    let types = |file: &[u8]| without_defaults(&file[54..head_end(file)]);
    assert_eq!(types(&file), types(&sample));
}

#[test]
fn a_remembered_reply_is_converted_from_the_version_that_it_names() {
    let reply = kept_outcome::read(&stored("outcome")[0]).unwrap().unwrap();
    assert_eq!(conversions::unmark_reply(&reply).unwrap().0, 2);
    let converted = conversions::converter::<later::Words>().unwrap().reply_in(3, reply).unwrap();
    assert_eq!(decode(&converted), Ok(later::Added { words: 1, letters: 18, removed: 0 }));
    assert_eq!(stored("outcome"), [after_command().1.to_vec()]);
}

#[tokio::test]
async fn the_files_types_and_verified_are_read_and_written_as_they_were() {
    let (dir, samples) = (tempfile::tempdir().unwrap(), ["types", "verified"].map(|name| stored(name).remove(0)));
    let store = Store::open(dir.path(), "n1").await.unwrap();
    fs::write(dir.path().join("types"), &samples[0]).unwrap();
    fs::write(dir.path().join("verified"), &samples[1]).unwrap();
    assert_eq!(store.verified().await, (VERIFIED_AT, damaged()));

    // A further subject makes the store write the file again, with all types that it has read.
    store.check_types(vec![("other".into(), factory::<later::Words>(), Vec::new())]).await.unwrap();
    store.close().await;
    let text = fs::read_to_string(dir.path().join("types")).unwrap();
    let record = Record::parse(text.split_once('\n').unwrap().1);
    let fits = |factory: ValueFactory| factory.types().unwrap().stored("words").conflicts_with(&record).is_empty();
    assert!(fits(factory::<released::Words>()) && fits(factory::<later::Words>()), "{text}");
    assert!(!fits(factory::<unmarked::Words>()), "{text}");
    let [types, verified] = files().await;
    let after_checksum = |file: &[u8]| without_defaults(file).split_off(1);
    assert_eq!((after_checksum(&types), &verified), (after_checksum(&samples[0]), &samples[1]));
}
