//! An event and its seats. An agent's commands run one after another, so no seat can be sold twice.

#[dist_agent::agent("event")]
pub mod agent {
    use std::time::Duration;

    use dist_agent::{Context, LogTime, Map};
    use serde_json::json;

    use super::super::types::{Refusal, Seat, SeatState};

    const MAX_ADDED_SEATS: u32 = 10_000;
    const SEATS_PER_PAGE: usize = 120;

    pub struct Event {
        title: String,
        city: String,
        starts: LogTime,
        hold_for: Duration,
        /// The seats are numbered from 1. A command reads and writes only the seats that it uses.
        seats: Map<u32, Seat>,
        changes: u64,
    }

    pub struct Listing {
        pub event: String,
        pub title: String,
        pub city: String,
        pub starts: LogTime,
        pub seats: u64,
    }

    pub struct Offer {
        pub seat: u32,
        pub cents: u64,
        /// Whether the seat is free, or held by the caller.
        pub is_available: bool,
    }

    impl Event {
        /// Creates an event without seats.
        pub fn create(title: String, city: String, starts: LogTime, hold_seconds: u32) -> Self {
            let hold_for = Duration::from_secs(hold_seconds.into());
            Self { title, city, starts, hold_for, seats: Map::default(), changes: 0 }
        }

        /// Adds seats with this price, after the existing ones.
        pub fn add_seats(&mut self, count: u32, cents: u32) -> Result<(), String> {
            if count > MAX_ADDED_SEATS {
                return Err(format!("{count} seats are too many for one command: add at most {MAX_ADDED_SEATS}"));
            }
            let first = self.seats.len() as u32 + 1;
            self.seats.extend((first..first + count).map(|seat| (seat, Seat::new(cents))));
            Ok(())
        }

        /// Keeps a seat for the calling customer for a while. Repeating the call does not extend the hold.
        pub fn hold(&mut self, cx: &mut Context<Self>, seat: u32) -> Result<(), Refusal> {
            let customer = cx.caller().subject().ok_or(Refusal::NoSuchCustomer)?;
            if self.available(cx, seat, customer)?.state == SeatState::Free {
                self.change(cx, seat, SeatState::Held { customer: customer.into() });
            }
            Ok(())
        }

        /// Frees a seat if the calling customer holds it.
        pub fn release(&mut self, cx: &mut Context<Self>, seat: u32) {
            if self.seats.get(&seat).is_some_and(|row| is_held_by(&row, cx.caller().subject())) {
                self.change(cx, seat, SeatState::Free);
            }
        }

        #[internal]
        pub fn expire(&mut self, cx: &mut Context<Self>, seat: u32) {
            self.change(cx, seat, SeatState::Free);
        }

        /// Reserves seats, and returns their price. An `Err` discards all changes, also those of the order's other events.
        #[internal]
        pub fn reserve(
            &mut self,
            cx: &mut Context<Self>,
            order: String,
            customer: String,
            seats: Vec<u32>,
        ) -> Result<u64, Refusal> {
            let mut cents = 0;
            for seat in seats {
                cents += self.available(cx, seat, &customer)?.cents();
                self.change(cx, seat, SeatState::Reserved { order: order.clone() });
            }
            Ok(cents)
        }

        /// Sells or frees those of the seats that the order has reserved.
        #[internal]
        pub fn settle(&mut self, cx: &mut Context<Self>, order: String, seats: Vec<u32>, is_paid: bool) {
            let reserved = SeatState::Reserved { order: order.clone() };
            let settled = if is_paid { SeatState::Sold { order } } else { SeatState::Free };
            for seat in seats {
                if self.seats.get(&seat).is_some_and(|row| row.state == reserved) {
                    self.change(cx, seat, settled.clone());
                }
            }
        }

        /// Returns a page of seats, as the calling customer sees them.
        pub fn offers(&self, cx: &Context<Self>, from: u32) -> Vec<Offer> {
            let (rows, customer) = (self.seats.range(from..).take(SEATS_PER_PAGE), cx.caller().subject());
            rows.map(|(seat, row)| Offer { seat, cents: row.cents(), is_available: is_open_to(&row, customer) })
                .collect()
        }

        /// Describes the event.
        pub fn listing(&self, cx: &Context<Self>) -> Listing {
            let (event, title, city) = (cx.id().key().into(), self.title.clone(), self.city.clone());
            Listing { event, title, city, starts: self.starts, seats: self.seats.len() }
        }

        #[index]
        fn by_city(&self) -> (String, LogTime) {
            (self.city.to_lowercase(), self.starts)
        }

        fn available(&self, cx: &Context<Self>, seat: u32, customer: &str) -> Result<Seat, Refusal> {
            match self.seats.get(&seat) {
                Some(row) if is_open_to(&row, Some(customer)) => Ok(row),
                Some(_) => Err(Refusal::SeatTaken { event: cx.id().key().into(), seat }),
                None => Err(Refusal::NoSuchSeat { event: cx.id().key().into(), seat }),
            }
        }

        /// Every change of a seat passes through here, so no method can forget its timer or its export.
        fn change(&mut self, cx: &mut Context<Self>, seat: u32, state: SeatState) {
            let timer = cx.timer(format!("hold/{seat}"));
            if matches!(state, SeatState::Held { .. }) {
                timer.after(self.hold_for).expire(seat);
            } else {
                timer.cancel();
            }
            self.changes += 1;
            let change = json!({"number": self.changes, "at": cx.now(), "seat": seat, "state": state});
            cx.deliver("analytics", change.to_string());
            self.seats.update(&seat, |row| row.state = state);
        }
    }

    fn is_open_to(seat: &Seat, caller: Option<&str>) -> bool {
        seat.state == SeatState::Free || is_held_by(seat, caller)
    }

    fn is_held_by(seat: &Seat, caller: Option<&str>) -> bool {
        matches!(&seat.state, SeatState::Held { customer } if Some(customer.as_str()) == caller)
    }
}
