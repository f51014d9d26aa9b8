#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod limiter;

mod bucket;
mod ledger;
mod meter;
mod calendar;

mod error;
mod reservation;

pub use bucket::{Bucket, MAX_TIME_PER_TOKEN, Rate};
pub use calendar::Period;
pub use error::{GrantError, IdleError, LedgerError, RateError, TakeError};
pub use ledger::{Account, Ledger, PutOutcome, RESERVATION_SHARE, SettleOutcome, Usage};
pub use limiter::{DEFAULT_IDLE_AFTER, DEFAULT_MAX_BUCKETS, Limiter, UnknownBuckets};
pub use meter::{Meter, Refill, Rule};
pub use reservation::{Grant, Incarnation, Recall, Report, Reservation, ReservationId};

// Former names. They are re-exports, which cause no deprecation warning. Deprecated type aliases would not work,
// because variants cannot be imported through an alias.
#[doc(hidden)]
pub use ledger::{PutOutcome as Put, SettleOutcome as Settled};
