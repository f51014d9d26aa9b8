//! Encodes the keys of collections as bytes that sort like the keys. No encoded key is the beginning of another one, so
//! a tuple is the concatenation of its members. **The encodings and the names are stored forms.**

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rafted_value::LogTime;
use uuid::Uuid;

use crate::id::AgentId;
use crate::stored::state::{HandlerError, failed};

/// The key of a [`Map`](crate::Map).
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be the key of a `Map`: use an integer, a `String`, or a tuple of those",
    label = "not a key",
    note = "`bool`, `Vec<u8>`, `Uuid`, `LogTime`, `SystemTime` and `AgentId` are keys, too"
)]
pub trait Key {
    /// Appends the key.
    fn write(&self, bytes: &mut Vec<u8>);

    /// Takes a key from the beginning of `bytes`.
    fn read(bytes: &mut &[u8]) -> Option<Self>
    where
        Self: Sized;

    /// Describes the type, so that a node detects a change.
    fn name() -> String
    where
        Self: Sized;
}

pub(crate) fn encode<K: Key + ?Sized>(key: &K) -> Vec<u8> {
    let mut bytes = Vec::new();
    key.write(&mut bytes);
    bytes
}

pub(crate) fn decode<K: Key>(mut bytes: &[u8]) -> Result<K, HandlerError> {
    let key = K::read(&mut bytes).filter(|_| bytes.is_empty());
    key.ok_or_else(|| failed(format!("a stored key is not of the type {}: change the type back", K::name())))
}

macro_rules! integers {
    ($($integer:ty),*) => {$(
        impl Key for $integer {
            // Flipping the sign bit puts the negative numbers first.
            fn write(&self, bytes: &mut Vec<u8>) {
                bytes.extend((self ^ Self::MIN).to_be_bytes());
            }

            fn read(bytes: &mut &[u8]) -> Option<Self> {
                Some(Self::from_be_bytes(bytes.split_off(..size_of::<Self>())?.try_into().ok()?) ^ Self::MIN)
            }

            fn name() -> String {
                stringify!($integer).to_owned()
            }
        }
    )*};
}

integers!(u8, u16, u32, u64, u128, i8, i16, i32, i64, i128);

/// A zero byte is written as 0, 1. The bytes 0, 0 end the key.
impl Key for [u8] {
    fn write(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self.iter().flat_map(|byte| [Some(*byte), (*byte == 0).then_some(1)]).flatten().chain([0, 0]));
    }
}

impl Key for str {
    fn write(&self, bytes: &mut Vec<u8>) {
        self.as_bytes().write(bytes);
    }
}

impl Key for Vec<u8> {
    fn write(&self, bytes: &mut Vec<u8>) {
        self[..].write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let mut key = Vec::new();
        loop {
            let byte = u8::read(bytes)?;
            if byte == 0 && u8::read(bytes)? == 0 {
                return Some(key);
            }
            key.push(byte);
        }
    }

    fn name() -> String {
        "Vec<u8>".to_owned()
    }
}

/// Implements [`Key`] by a conversion to another key, and back.
macro_rules! converted {
    ($($key:ident: |$from:ident| $to:expr, $back:expr;)*) => {$(
        impl Key for $key {
            fn write(&self, bytes: &mut Vec<u8>) {
                let $from = self;
                $to.write(bytes);
            }

            fn read(bytes: &mut &[u8]) -> Option<Self> {
                Key::read(bytes).and_then($back)
            }

            fn name() -> String {
                stringify!($key).to_owned()
            }
        }
    )*};
}

converted! {
    bool: |key| u8::from(*key), |byte: u8| Some(byte == 1);
    usize: |key| *key as u64, |number: u64| number.try_into().ok();
    String: |key| key.as_str(), |bytes| Self::from_utf8(bytes).ok();
    Uuid: |key| key.as_u128(), |number| Some(Self::from_u128(number));
    LogTime: |key| key.as_millis(), |millis| Some(Self::from_millis(millis));
    SystemTime: |key| to_nanos(*key), from_nanos;
    AgentId: |key| (key.quota().to_owned(), key.module().to_owned(), key.key().to_owned()),
        |(quota, module, key): (String, String, String)| Self::new(quota, module, key).ok();
}

fn to_nanos(time: SystemTime) -> i128 {
    time.duration_since(UNIX_EPOCH)
        .map_or_else(|before| -(before.duration().as_nanos() as i128), |after| after.as_nanos() as i128)
}

fn from_nanos(nanos: i128) -> Option<SystemTime> {
    let (all, second) = (nanos.unsigned_abs(), Duration::from_secs(1).as_nanos());
    let distance = Duration::new((all / second).try_into().ok()?, (all % second) as u32);
    if nanos < 0 { UNIX_EPOCH.checked_sub(distance) } else { UNIX_EPOCH.checked_add(distance) }
}

macro_rules! tuples {
    ($($($member:ident $index:tt),*;)*) => {$(
        impl<$($member: Key),*> Key for ($($member,)*) {
            fn write(&self, bytes: &mut Vec<u8>) {
                $(self.$index.write(bytes);)*
            }

            fn read(bytes: &mut &[u8]) -> Option<Self> {
                Some(($($member::read(bytes)?,)*))
            }

            fn name() -> String {
                format!("({})", [$($member::name()),*].join(", "))
            }
        }
    )*};
}

tuples! {
    A 0, B 1;
    A 0, B 1, C 2;
    A 0, B 1, C 2, D 3;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check<K: Key + Ord + Clone + std::fmt::Debug>(keys: &[K]) {
        let pairs: Vec<_> = keys.iter().flat_map(|one| keys.iter().map(|other| (one.clone(), other.clone()))).collect();
        for one in &pairs {
            assert_eq!(decode(&encode(one)).as_ref(), Ok(one));
            for other in &pairs {
                assert_eq!(encode(one).cmp(&encode(other)), one.cmp(other), "{one:?} {other:?}");
            }
        }
    }

    #[test]
    fn encoded_keys_sort_like_the_keys() {
        check(&[i64::MIN, -256, -1, 0, 1, 256, i64::MAX]);
        check(&[0, 255, 256, u32::MAX]);
        check(&["", "\0", "\0\0", "\0\u{1}", "\u{1}", "a", "a\0", "ab", "ü"].map(String::from));
        check(&[vec![], vec![0], vec![0, 255], vec![255], vec![255, 0]]);
        check(&[Uuid::nil(), Uuid::from_u128(255), Uuid::from_u128(256), Uuid::max()]);
        check(&[UNIX_EPOCH - Duration::new(5, 7), UNIX_EPOCH, UNIX_EPOCH + Duration::new(1 << 33, 1)]);
        check(&["a/m/k", "a-b/m/k", "a/m/k/l"].map(|id| AgentId::from_stored(id).unwrap()));
    }

    #[test]
    fn the_encoding_never_changes() {
        assert_eq!(encode(&(-2_i16, "a\0".to_owned(), true, 258_u16)), [127, 254, 97, 0, 1, 0, 0, 1, 1, 2]);
    }
}
