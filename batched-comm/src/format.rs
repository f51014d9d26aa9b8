//! A *format* is all that this process knows about a type that it sends or receives: its [`Outline`], and its
//! conversions. A received message has a *label*, which refers to its sender's outline.
//!
//! Each format is built once, and is never freed. If sender and receiver have the same outline, the check of a message
//! only compares two addresses.

use std::any::{Any, TypeId, type_name};
use std::fmt;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use checked_locks::Mutex;
use versioned_types::{
    Description, Detail, FIRST_VERSION, Part, Versioned, Wire, describe, last_change, newest_version,
};

use crate::clock;
use crate::drop_log::Throttle;
use crate::name::NodeName;
use crate::outline::{Agreement, Basis, Outline};

const BUCKETS: usize = 128;
/// The name of the only part of an ordinary message.
const BODY: &str = "body";

/// The outline and the conversions of a type.
pub struct Format {
    /// Numbers the formats of this process, from 0.
    pub(crate) index: usize,
    name: &'static str,
    pub(crate) outline: Outline,
    pub(crate) announced: Announced,
    /// The type's [`Part`], if the message has `versions!`.
    part: Option<Box<dyn Any + Send + Sync>>,
    /// The format of a request's reply, if `versions!` converts the reply.
    pub(crate) reply: Option<Box<Format>>,
    /// The result of [`Format::check_sizes`].
    sizes: Result<(), String>,
    refusals: Mutex<Throttle>,
}

/// An outline as its sender announces it.
pub(crate) struct Announced {
    pub(crate) text: String,
    /// A format of this process that has the same text.
    same: OnceLock<&'static Format>,
    has_copies: OnceLock<bool>,
    /// The results of comparisons, each with the index of the receiver's format.
    verdicts: Mutex<Vec<(usize, Verdict)>>,
}

type Verdict = Result<Arc<Agreement>, String>;

/// The sender's outline of a message.
#[derive(Clone, Default)]
pub(crate) enum Label {
    /// The sender has sent bytes.
    #[default]
    Unknown,
    /// The outline is that of a format of this process. Threads need not share a reference count for such a label.
    Own(&'static Format),
    Other(Arc<Announced>),
}

impl Format {
    fn new<T>(outline: Outline) -> Format {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        Format {
            index: COUNT.fetch_add(1, Relaxed),
            name: type_name::<T>(),
            announced: Announced::new(outline.text()),
            sizes: outline.check_sizes(),
            outline,
            part: None,
            reply: None,
            refusals: Mutex::default(),
        }
    }

    /// The format of a type without conversions.
    #[inline]
    pub(crate) fn plain<T: Wire>() -> &'static Format {
        Format::cached::<T>(|| {
            let version = newest_version::<T>();
            Format::new::<T>(Outline::new(Basis::Plain, version, [(version, BODY, describe::<T>())]))
        })
    }

    /// Builds the format of a type that is converted between the versions `oldest..=newest`.
    pub(crate) fn converted<T: Versioned>(oldest: u32, newest: u32) -> Format {
        let begin = |version| last_change::<T>(version).max(oldest);
        let versions = std::iter::successors(Some(begin(newest)), |later| (*later > oldest).then(|| begin(later - 1)));
        let parts = versions.map(|version| (version, BODY, Part::<T>::NEW.describe(version, Detail::Full)));
        let outline = Outline::new(Basis::Converted, newest, parts);
        Format { part: Some(Box::new(Part::<T>::NEW)), ..Format::new::<T>(outline) }
    }

    /// The format of the encoded values that a message carries. `parts` names and describes their types. It is called
    /// once for each type `Key`, which warnings name.
    pub fn carried<Key: 'static>(parts: fn() -> Vec<(&'static str, Description)>) -> &'static Format {
        Format::cached::<fn(PhantomData<Key>)>(|| {
            let parts = parts().into_iter().map(|(name, part)| (FIRST_VERSION, name, part));
            Format::new::<Key>(Outline::new(Basis::Carried, FIRST_VERSION, parts))
        })
    }

    /// Stands in for a generic `static`, which Rust does not have. The compiler computes the bucket, and reading the
    /// bucket's list needs no lock.
    #[inline]
    pub(crate) fn cached<Key: 'static>(build: impl Fn() -> Format) -> &'static Format {
        struct Entry {
            key: TypeId,
            next: OnceLock<Box<Entry>>,
            format: Format,
        }
        static ALL: [OnceLock<Box<Entry>>; BUCKETS] = [const { OnceLock::new() }; BUCKETS];

        #[cold]
        fn fill(slot: &OnceLock<Box<Entry>>, key: TypeId, build: &dyn Fn() -> Format) {
            // If another thread has filled the slot, the search continues with that thread's entry.
            let _ = slot.set(Box::new(Entry { key, next: OnceLock::new(), format: build() }));
        }

        let (key, mut slot) = (TypeId::of::<Key>(), &ALL[type_name::<Key>().len() % BUCKETS]);
        loop {
            match slot.get() {
                Some(entry) if entry.key == key => return &entry.format,
                Some(entry) => slot = &entry.next,
                None => fill(slot, key, &build),
            }
        }
    }

    /// The conversions, if this format has any, and belongs to `T`.
    pub(crate) fn part<T: Wire>(&self) -> Option<&Part<T>> {
        self.part.as_ref()?.downcast_ref()
    }

    /// Whether the type is sent in more than one version.
    #[inline]
    pub(crate) fn has_copies(&self) -> bool {
        self.outline.versions.len() > 1
    }

    /// Checks that no `usize` or `isize` of the type can be cut without an error.
    ///
    /// # Errors
    /// The error names the type, and the correction.
    #[inline]
    pub fn check_sizes(&self) -> Result<(), String> {
        self.sizes.clone()
    }

    /// Compares a sender's outline with this format, and remembers the result.
    pub(crate) fn accept(&'static self, sender: &Announced) -> Verdict {
        let mut verdicts = sender.verdicts.lock();
        if let Some((_, verdict)) = verdicts.iter().find(|(index, _)| *index == self.index) {
            return verdict.clone();
        }
        if sender.text == self.announced.text {
            sender.same.get_or_init(|| self);
        }
        let verdict = match Outline::parse(&sender.text) {
            Some(outline) => self.outline.accept(&outline).map(Arc::new),
            None => Err("the sender's description of the type is invalid: use the same release on both nodes".into()),
        };
        verdicts.push((self.index, verdict.clone()));
        verdict
    }

    /// Logs a refusal, unless another one was logged recently.
    pub(crate) fn warn_of_refusal(&self, from: &NodeName, reason: &str) {
        let due = self.refusals.lock().count(1, clock::now());
        if let Some(refused) = due {
            tracing::warn!(%from, refused, "a received `{}` is refused: {reason}", self.name);
        }
    }
}

impl Announced {
    pub(crate) fn new(text: String) -> Announced {
        Announced { text, same: OnceLock::new(), has_copies: OnceLock::new(), verdicts: Mutex::default() }
    }

    /// Whether the sender sends the type in more than one version.
    pub(crate) fn has_copies(&self) -> bool {
        *self.has_copies.get_or_init(|| Outline::parse(&self.text).is_some_and(|outline| outline.versions.len() > 1))
    }

    pub(crate) fn is_carried(&self) -> bool {
        self.text.starts_with(Basis::Carried.prefix())
    }

    pub(crate) fn label(self: &Arc<Self>) -> Label {
        self.same.get().copied().map_or_else(|| Label::Other(self.clone()), Label::Own)
    }
}

impl Label {
    /// Whether the sender is already known to have this format.
    #[inline]
    pub(crate) fn is(&self, format: &Format) -> bool {
        match self {
            Label::Unknown => false,
            Label::Own(own) => std::ptr::eq(*own, format),
            Label::Other(announced) => announced.same.get().is_some_and(|same| std::ptr::eq(*same, format)),
        }
    }

    pub(crate) fn announced(&self) -> Option<&Announced> {
        match self {
            Label::Unknown => None,
            Label::Own(format) => Some(&format.announced),
            Label::Other(announced) => Some(announced),
        }
    }
}

impl fmt::Debug for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Label")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_in_one_bucket_keep_their_own_formats() {
        let (unsigned, signed) = (Format::plain::<u64>(), Format::plain::<i64>());
        assert_eq!((unsigned.name, signed.name), ("u64", "i64"));
        assert!(std::ptr::eq(signed, Format::plain::<i64>()));
    }

    #[test]
    fn an_equal_outline_is_replaced_by_the_own_format() {
        let own = Format::plain::<String>();
        let sender = Arc::new(Announced::new(own.announced.text.clone()));
        assert!(!sender.label().is(own));
        own.accept(&sender).unwrap();
        assert!(matches!(sender.label(), Label::Own(_)) && sender.label().is(own));
    }
}
