//! Tests callers that wait for tokens.

use std::{
    future::pending,
    sync::{Arc, mpsc},
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use quota::{Limiter, Rate, TakeError};
use tokio::{task::JoinSet, time};

#[tokio::test]
async fn callers_wait_for_room_and_then_get_their_tokens_in_order() {
    let (start, rate) = (Instant::now(), Rate::per_second(1_000, 3).unwrap());
    let limiter = Arc::new(Limiter::new(rate).with_max_buckets(1));
    limiter.take("other", 3).unwrap();
    let (served, order) = mpsc::channel();
    let mut callers = JoinSet::new();
    for caller in 0..30_u32 {
        let (limiter, served) = (limiter.clone(), served.clone());
        callers.spawn(async move {
            limiter.take_waiting("a", 1 + caller % 3, rate, time::sleep).await.unwrap();
            served.send(caller).unwrap();
        });
    }
    time::timeout(Duration::from_secs(60), callers.join_all()).await.unwrap();
    assert_eq!(Vec::from_iter(order.try_iter()), Vec::from_iter(0..30_u32));
    assert!(start.elapsed() >= Duration::from_millis(60));
}

#[test]
fn a_cancelled_caller_takes_nothing_and_lets_the_next_one_proceed() {
    let rate = Rate::new(Duration::from_secs(3_600), 2).unwrap();
    let limiter = Limiter::new(rate);
    limiter.take("a", 1).unwrap();
    let wait = |key: &'static str, tokens| Box::pin(limiter.take_waiting(key, tokens, rate, |_| pending::<()>()));
    let mut context = Context::from_waker(Waker::noop());
    let (mut first, mut second) = (wait("a", 2), wait("a", 1));
    assert!(first.as_mut().poll(&mut context).is_pending());
    assert!(second.as_mut().poll(&mut context).is_pending());
    assert_eq!(wait("b", 2).as_mut().poll(&mut context), Poll::Ready(Ok(())));
    let too_many = TakeError::MoreThanMax { asked: 3, max_tokens: 2 };
    assert_eq!(wait("a", 3).as_mut().poll(&mut context), Poll::Ready(Err(too_many)));
    drop(first);
    assert_eq!(second.as_mut().poll(&mut context), Poll::Ready(Ok(())));
}

#[tokio::test]
async fn a_caller_that_waits_for_room_notices_a_removed_bucket() {
    let rate = Rate::new(Duration::from_secs(3_600), 1).unwrap();
    let limiter = Limiter::new(rate).with_max_buckets(1);
    limiter.take("a", 1).unwrap();
    let sleep = |wait: Duration| {
        assert!(wait <= Duration::from_secs(1), "{wait:?}");
        let _ = limiter.remove(&"a");
        std::future::ready(())
    };
    assert_eq!(limiter.take_waiting("b", 1, rate, sleep).await, Ok(()));
}
