//! Shows a rate limiter and a *ledger*, which counts how much of a fixed limit is used or reserved.
//!
//! First, four threads take as many tokens for the same key as the limiter allows in two seconds. Then two doors admit
//! guests to a hall with room for ten. Each door reserves slots in the ledger, one per guest, and then admits that many
//! guests without asking again. So together the doors never admit more than ten.
//!
//! ```text
//! cargo run -p quota --example limits
//! ```

use std::error::Error;
use std::thread;
use std::time::{Duration, Instant};

use quota::{GrantError, Ledger, Limiter, PutOutcome, Rate, Report, TakeError};

fn main() -> Result<(), Box<dyn Error>> {
    take_tokens()?;
    fill_hall()
}

fn take_tokens() -> Result<(), Box<dyn Error>> {
    // 50 tokens per second, and bursts of 10.
    let limiter = Limiter::new(Rate::new(Duration::from_millis(20), 10)?);
    let began = Instant::now();
    let end = began + Duration::from_secs(2);
    let taken: u32 = thread::scope(|scope| {
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(|| take_until(&limiter, end))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or(0)).sum()
    });
    println!("4 threads took {taken} tokens in {:.1?}: a burst of 10, then 50 per second", began.elapsed());
    Ok(())
}

/// Takes tokens until `end`, and returns their number. When the limiter refuses, its error contains the time to wait.
/// If several threads wait for the same token, only one of them gets it.
fn take_until(limiter: &Limiter<&str>, end: Instant) -> u32 {
    let mut taken = 0;
    while Instant::now() < end {
        match limiter.take("ann", 1) {
            Ok(()) => taken += 1,
            Err(TakeError::Wait { retry_after }) => thread::sleep(retry_after),
            Err(error) => {
                eprintln!("{error}");
                break;
            }
        }
    }
    taken
}

fn fill_hall() -> Result<(), Box<dyn Error>> {
    let mut ledger = Ledger::new();
    let PutOutcome::Created(incarnation) = ledger.put("hall", Some(10)) else {
        return Err("the hall already exists".into());
    };
    let mut doors = [("north door", 0), ("south door", 0)];
    for round in 1.. {
        let (door, guests) = &mut doors[round as usize % 2];
        let grant = match ledger.grant("hall", door, 3, Duration::from_secs(60)) {
            Err(GrantError::LimitReached { .. }) => break,
            grant => grant?,
        };
        // The door admits `grant.amount` guests without another request to the ledger, and reports them afterwards.
        *guests += grant.amount;
        println!("the {door} admits {} more", grant.amount);
        let spent = vec![(grant.reservation, grant.amount)];
        ledger.settle(
            "hall",
            incarnation,
            door,
            &Report { index: round, time: Duration::ZERO, used: *guests, spent },
        )?;
    }
    let [(north, in_north), (south, in_south)] = doors;
    println!("the hall is full: {in_north} came through the {north}, {in_south} through the {south}");
    Ok(())
}
