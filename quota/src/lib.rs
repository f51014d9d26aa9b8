#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(any(doc, doctest)), doc = "See README.md.")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod limiter;
mod wait_queue;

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
