//! The conversions that [`versions!`](crate::versions) derives from the attributes of a value's types.

use versioned_types::{FIRST_VERSION, Part, Versioned};

use crate::value::wire::Wire;

/// The maximum distance between the oldest and the newest version. Each version between them is described and stored.
const MAX_VERSIONS: u32 = 1_000;

/// Derives [`Value::VERSION`](crate::Value::VERSION) and all conversions from the attributes of a value's types, such
/// as `#[since(2)]`. Write it inside `impl Value`.
///
/// | line | meaning |
/// |---|---|
/// | `versions!();` | The version is the highest number in the state, command, reply, query and answer. |
/// | `versions!(3..);` | Versions before 3 are retired, or [converted by hand](crate::Value::upgrade). |
/// | `versions!(1..=4);` | The version is at least 4, for instance because a command has a new result. |
///
/// A removed variant in the state needs `becomes`:
///
/// ```compile_fail
/// rafted_value::messages! { #[derive(Default)] pub enum Seat { #[default] Free, #[removed(2)] Held } }
/// impl rafted_value::Value for Seat {
///     rafted_value::versions!();
/// #   type Command = (); type Reply = (); type Query = (); type Answer = ();
/// #   fn command(&mut self, (): ()) {}
/// #   fn query(&self, (): ()) {}
/// }
/// # const _: u32 = <Seat as rafted_value::Value>::VERSION;
/// ```
#[macro_export]
macro_rules! versions {
    () => {
        $crate::versions!(1..=1);
    };
    ($oldest:literal ..) => {
        $crate::versions!($oldest..=$oldest);
    };
    ($oldest:literal ..= $newest:literal) => {
        const PARTS: ::core::option::Option<$crate::PartsOf<Self>> =
            ::core::option::Option::Some($crate::Parts::new($oldest).at_least($newest));
        const VERSION: u32 = match <Self as $crate::Value>::PARTS {
            ::core::option::Option::Some(parts) => parts.version(),
            ::core::option::Option::None => $newest,
        };
    };
}

/// The conversions of a value's five types.
pub struct Parts<S, C, R, Q, A> {
    /// The oldest version that the attributes cover.
    pub oldest: u32,
    newest: u32,
    /// The conversions of the state.
    pub state: Part<S>,
    /// The conversions of a command.
    pub command: Part<C>,
    /// The conversions of a reply.
    pub reply: Part<R>,
    /// The conversions of a query.
    pub query: Part<Q>,
    /// The conversions of an answer.
    pub answer: Part<A>,
}

impl<S, C, R, Q, A> Clone for Parts<S, C, R, Q, A> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<S, C, R, Q, A> Copy for Parts<S, C, R, Q, A> {}

impl<S, C, R, Q, A> std::fmt::Debug for Parts<S, C, R, Q, A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Parts({}..={})", self.oldest, self.newest)
    }
}

impl<S: Versioned, C: Versioned, R: Versioned, Q: Versioned, A: Versioned> Parts<S, C, R, Q, A> {
    /// The conversions from version `oldest` on. Call this in a constant, so that a mistake is a compiler error.
    pub const fn new(oldest: u32) -> Self {
        assert!(oldest >= FIRST_VERSION, "versions begin at 1: write `versions!();`");
        assert!(
            !S::FACTS.keeps_removed_variant,
            "the state has a `#[removed]` variant, which stored data may contain: say what replaces it, as in \
             `#[removed(2, becomes = Self::Free)]`"
        );
        let (state, command, reply) = (Part::<S>::NEW, Part::<C>::NEW, Part::<R>::NEW);
        Self { oldest, newest: oldest, state, command, reply, query: Part::<Q>::NEW, answer: Part::<A>::NEW }
            .at_least(S::FACTS.and(C::FACTS).and(R::FACTS).and(Q::FACTS).and(A::FACTS).changed)
    }
}

impl<S: Wire, C: Wire, R: Wire, Q: Wire, A: Wire> Parts<S, C, R, Q, A> {
    /// Raises the newest version to `version`.
    pub const fn at_least(mut self, version: u32) -> Self {
        if version > self.newest {
            self.newest = version;
        }
        assert!(
            self.newest - self.oldest <= MAX_VERSIONS,
            "the attributes span more than 1,000 versions: use smaller numbers, or retire old ones"
        );
        self
    }

    /// The newest version.
    pub const fn version(&self) -> u32 {
        self.newest
    }

    /// Whether the attributes describe this version.
    pub const fn covers(&self, version: u32) -> bool {
        self.oldest <= version && version <= self.newest
    }
}
