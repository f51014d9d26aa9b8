//! Successive programs with the module `parcel`, for the tests of changing indexes. `PARCELS` selects one:
//!
//! - `plain` has no indexes.
//! - `indexed` adds `by_owner` and `by_weight`.
//! - `edited` changes only the body of `by_weight`.
//! - `revised` changes the state's type, revises `by_weight`, and adds `by_priority`.

use std::process::ExitCode;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{env, fs, thread};

use dist_agent::Node;

/// This is longer than a shard reads for one batch, so each batch of a throttled backfill has one idle parcel.
const THROTTLED_CALL: Duration = Duration::from_millis(50);

/// Slows down the indexing of idle parcels while the file `PARCELS_THROTTLE` exists. The file has the number of calls
/// that may return in each process. Further calls wait until it is removed.
fn throttle(owner: &str) {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    let allowed = || fs::read_to_string(env::var_os("PARCELS_THROTTLE")?).ok()?.parse::<u32>().ok();
    if owner == "idle" && allowed().is_some() {
        let earlier = CALLS.fetch_add(1, Ordering::Relaxed);
        thread::sleep(THROTTLED_CALL);
        while allowed().is_some_and(|allowed| earlier >= allowed) {
            thread::sleep(THROTTLED_CALL);
        }
    }
}

macro_rules! parcel {
    ($module:ident { $($field:tt)* } { $($method:tt)* }) => {
        #[dist_agent::agent("parcel")]
        #[allow(clippy::useless_conversion, dead_code)]
        mod $module {
            use dist_agent::Context;

            #[derive(Default)]
            pub struct Parcel { owner: String, $($field)* }

            impl Parcel {
                pub fn label(&mut self, cx: &mut Context<Self>, owner: String, weight: u32) {
                    self.owner = owner;
                    self.weight = weight.into();
                    cx.timer("inspection").after(std::time::Duration::from_secs(86_400)).inspect();
                }

                #[internal]
                pub fn inspect(&mut self) { self.examine(); }

                /// A slow handler.
                pub fn examine(&mut self) {
                    std::thread::sleep(std::time::Duration::from_millis(300));
                    self.weight += 1;
                }

                pub fn grams(&self) -> u64 { self.weight.into() }

                $($method)*
            }
        }
    };
}

parcel!(plain { weight: u32 } {});

parcel!(indexed { weight: u32 } {
    #[index]
    fn by_owner(&self) -> (String, u64) { (self.owner.to_lowercase(), self.weight.into()) }

    #[index]
    fn by_weight(&self) -> u64 {
        super::throttle(&self.owner);
        self.weight.into()
    }
});

parcel!(edited { weight: u32 } {
    #[index]
    fn by_owner(&self) -> (String, u64) { (self.owner.to_lowercase(), self.weight.into()) }

    #[index]
    fn by_weight(&self) -> u64 { u64::from(self.weight) + 1_000 }
});

parcel!(revised { #[changed(2, from = u32)] weight: u64, #[since(2)] priority: u8 } {
    /// Stores values that the former type cannot hold.
    #[since(2)]
    pub fn overload(&mut self) {
        self.weight = 1 << 40;
        self.priority = 1;
    }

    #[index]
    fn by_owner(&self) -> (String, u64) { (self.owner.to_lowercase(), self.weight) }

    #[index(revision = 2)]
    fn by_weight(&self) -> u64 {
        super::throttle(&self.owner);
        self.weight + 1_000
    }

    #[index]
    fn by_priority(&self) -> (u8, u64) { (self.priority, self.weight) }
});

pub fn main() -> ExitCode {
    let node = Node::builder().built_in_modules();
    match env::var("PARCELS").as_deref() {
        Ok("plain") => node.agent::<plain::Parcel>().main(),
        Ok("edited") => node.agent::<edited::Parcel>().main(),
        Ok("revised") => node.agent::<revised::Parcel>().main(),
        _ => node.agent::<indexed::Parcel>().main(),
    }
}
