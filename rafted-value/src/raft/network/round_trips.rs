//! Measures how far away the followers of a leader are.
//!
//! The measure is the shortest recent time in which a follower has answered an append. An average would not do: it also
//! grows when a nearby follower is busy, and further requests would then only add to its load.

use std::collections::BTreeMap;
use std::time::Duration;

use checked_locks::Mutex;
use tokio::time::Instant;

/// A link is *long* if its round trip exceeds this. On a shorter link, large batches gain more than overlapping ones.
const MAX_SHORT_ROUND_TRIP: Duration = Duration::from_millis(10);
/// A sample counts in its own period and in the next one. So a link that has become long is noticed within two periods.
const PERIOD: Duration = Duration::from_secs(2);

/// The round trips from one replica to the others, by their ids.
#[derive(Debug, Default)]
pub(crate) struct RoundTrips(Mutex<BTreeMap<u64, Link>>);

#[derive(Debug)]
struct Link {
    period_began: Instant,
    /// The shortest round trip of the previous period, and that of the current period.
    shortest: [Duration; 2],
}

impl Link {
    fn round_trip(&self) -> Duration {
        self.shortest[0].min(self.shortest[1])
    }
}

impl RoundTrips {
    /// Records that a request to `follower` was sent at `sent`, and answered at `now`.
    pub(super) fn record(&self, follower: u64, sent: Instant, now: Instant) {
        let (mut links, took) = (self.0.lock(), now.saturating_duration_since(sent));
        let age = |link: &Link| now.saturating_duration_since(link.period_began);
        let link = links.entry(follower).or_insert(Link { period_began: now, shortest: [took; 2] });
        if age(link) < PERIOD {
            link.shortest[1] = link.shortest[1].min(took);
        } else {
            *link = Link { period_began: now, shortest: [link.shortest[1], took] };
            // Forget the followers that have failed or left.
            links.retain(|_, link| age(link) < 2 * PERIOD);
        }
    }

    /// Whether the link to `follower` is long.
    pub(super) fn is_long(&self, follower: u64) -> bool {
        self.0.lock().get(&follower).is_some_and(|link| link.round_trip() > MAX_SHORT_ROUND_TRIP)
    }

    /// Returns the round trip to the nearer half of the followers, which form a majority with the leader. Returns
    /// `None` if these followers need no long link.
    pub(crate) fn to_distant_majority(&self) -> Option<Duration> {
        let links = self.0.lock();
        let all = || links.values().map(Link::round_trip);
        let reaches_half = |limit: &Duration| 2 * all().filter(|other| other <= limit).count() >= links.len();
        all().filter(reaches_half).min().filter(|round_trip| *round_trip > MAX_SHORT_ROUND_TRIP)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn only_the_followers_that_a_commit_needs_make_the_majority_distant() {
        let table: [(&[u64], _); 5] = [
            (&[], None),
            (&[1, 40], None),
            (&[80, 40], Some(40)),
            (&[1, 2, 40, 40], None),
            (&[1, 90, 40, 80], Some(40)),
        ];
        for (millis, expected) in table {
            let (round_trips, now) = (RoundTrips::default(), Instant::now());
            (0..).zip(millis).for_each(|(follower, &took)| round_trips.record(follower, now, now + ms(took)));
            assert_eq!(round_trips.to_distant_majority(), expected.map(ms), "{millis:?}");
        }
    }

    #[test]
    fn slow_answers_make_a_link_long_only_if_they_persist_and_a_silent_follower_is_forgotten() {
        let (round_trips, began) = (RoundTrips::default(), Instant::now());
        round_trips.record(2, began, began + ms(1));
        let are_long = [(0, 1), (1, 40), (2, 40), (3, 40), (5, 40)].map(|(second, took)| {
            let sent = began + Duration::from_secs(second);
            round_trips.record(1, sent, sent + ms(took));
            round_trips.is_long(1)
        });
        assert_eq!(are_long, [false, false, false, false, true]);
        assert_eq!(round_trips.to_distant_majority(), Some(ms(40)));
    }
}
