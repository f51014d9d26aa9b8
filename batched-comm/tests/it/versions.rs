//! Tests messages between programs whose types differ. Each module stands for one program.

use batched_comm::error::SendError;
use batched_comm::{CallError, Endpoint, Message, Request, rkyv};

use crate::support::{DEADLINE, at, pair, soon};

macro_rules! program {
    ($name:ident { $($pay:tt)* } { $($paid:tt)* } $($versions:tt)*) => {
        mod $name {
            batched_comm::messages! {
                pub struct Pay { $($pay)* }
                pub struct Paid { $($paid)* }
            }
            impl batched_comm::Message for Pay {
                const TYPE: u32 = 2;
                $($versions)*
            }
            impl batched_comm::Request for Pay {
                type Reply = Paid;
            }
        }
    };
}

program!(old { pub account: u32, pub cents: u32 } { pub id: u32 });
program!(swapped { pub cents: u32, pub account: u32 } { pub id: u32 });
program!(renamed { pub account: u32, #[was("cents")] pub amount: u32 } { pub id: i32 });
program!(replaced { pub account: u32, pub amount: u32 } { pub id: u32 });
program!(unmarked { pub account: u32, pub cents: u32, pub fee: u32 } { pub id: u32 });
program!(no_line { pub account: u32, pub cents: u32, #[since(2)] pub fee: u32 } { pub id: u32 });
program!(
    new { pub account: u32, pub cents: u32, #[since(2)] pub fee: u32 } { #[changed(3, from = u32)] pub id: u64 }
    batched_comm::versions!();
);
program!(retired { pub account: u32, pub cents: u32, pub fee: u32 } { pub id: u64 } batched_comm::versions!(3..););

const OLD: old::Pay = old::Pay { account: 7, cents: 500 };
const NEW: new::Pay = new::Pay { account: 7, cents: 500, fee: 0 };
const RETIRED: retired::Pay = retired::Pay { account: 7, cents: 500, fee: 0 };

/// Calls an untyped mailbox that decodes an `R`. Returns the decoded request, and the caller's result.
async fn exchange<S: Request, R: Request>(
    (from, to): (&Endpoint, &Endpoint),
    request: &S,
    reply: &R::Reply,
) -> (Option<R>, Result<S::Reply, CallError>) {
    let (mut mailbox, address) = (to.mailbox("pay", 1).unwrap(), at(to, "pay"));
    let serve = async {
        let incoming = soon("the request", mailbox.recv()).await.unwrap();
        let received = incoming.decode::<R>().ok()?;
        incoming.reply(reply).unwrap();
        Some(received)
    };
    tokio::join!(serve, from.call(&address, request, DEADLINE))
}

/// The reason why the old program refuses a request.
async fn refusal<S: Request>(nodes: (&Endpoint, &Endpoint), request: &S) -> String {
    match exchange::<S, old::Pay>(nodes, request, &old::Paid { id: 1 }).await {
        (None, Err(CallError::NotSent(SendError::Encode(error)))) => error.reason,
        (received, result) => panic!("{received:?}, {:?}", result.err()),
    }
}

#[tokio::test]
async fn a_request_of_another_type_is_refused_with_advice() {
    let (a, b) = pair().await;
    for nodes in [(&a, &b), (&a, &a)] {
        let (account, cents, fee) = (7, 500, 3);
        for (reason, expected) in [
            (refusal(nodes, &swapped::Pay { account, cents }).await, "`Pay` had `account` before `cents`"),
            (refusal(nodes, &unmarked::Pay { account, cents, fee }).await, "Write `#[since(2)]` before `fee`"),
            (refusal(nodes, &no_line::Pay { account, cents, fee }).await, "versions!();` in the sender's"),
            (refusal(nodes, &new::Pay { account, cents, fee }).await, "`Pay::fee` needs version 2"),
            (refusal(nodes, &RETIRED).await, "needs at least version 3: upgrade the receiver"),
        ] {
            assert!(reason.contains(expected), "{reason}");
        }
    }
}

#[tokio::test]
async fn only_a_marked_rename_is_accepted_and_a_retyped_reply_is_refused() {
    let (a, b) = pair().await;
    let (received, result) = exchange::<_, replaced::Pay>((&a, &b), &OLD, &replaced::Paid { id: 1 }).await;
    assert!(received.is_none() && result.unwrap_err().to_string().contains("`#[was(\"cents\")]`"));
    let (received, result) = exchange::<_, renamed::Pay>((&a, &b), &OLD, &renamed::Paid { id: -1 }).await;
    assert_eq!(received, Some(renamed::Pay { account: 7, amount: 500 }));
    assert!(matches!(&result, Err(CallError::Decode(error)) if error.to_string().contains("`Paid::id`")), "{result:?}");
}

#[tokio::test]
async fn marked_types_are_converted_in_both_directions_also_after_retirement() {
    let (a, b) = pair().await;
    for nodes in [(&a, &b), (&a, &a)] {
        let (old, new, retired) = (old::Paid { id: 9 }, new::Paid { id: 9 }, retired::Paid { id: 9 });
        assert_eq!(exchange::<_, new::Pay>(nodes, &OLD, &new).await, (Some(NEW), Ok(old.clone())));
        assert_eq!(exchange::<_, old::Pay>(nodes, &NEW, &old).await, (Some(OLD), Ok(new.clone())));
        assert_eq!(exchange::<_, new::Pay>(nodes, &NEW, &new).await, (Some(NEW), Ok(new.clone())));
        assert_eq!(exchange::<_, retired::Pay>(nodes, &NEW, &retired).await, (Some(RETIRED), Ok(new.clone())));
        assert_eq!(exchange::<_, new::Pay>(nodes, &RETIRED, &new).await, (Some(NEW), Ok(retired)));
        let error = exchange::<_, new::Pay>(nodes, &OLD, &new::Paid { id: u64::MAX }).await.1.unwrap_err();
        assert!(error.is_unknown() && error.to_string().contains("`Paid::id` needs version 3"), "{error}");
    }
}

#[tokio::test]
async fn each_way_to_send_and_to_read_is_checked() {
    let (a, b) = pair().await;
    for target in [&b, &a] {
        let (mut mailbox, to) = (target.mailbox("pay", 10).unwrap(), at(target, "pay"));
        a.cast(&to, &OLD);
        a.sender(&to).send(&OLD).await.unwrap();
        a.broadcast(&[to.clone(), to.clone()], &OLD).await;
        for _ in 0..4 {
            let incoming = soon("a message", mailbox.recv()).await.unwrap();
            assert_eq!(incoming.access::<old::Pay>().unwrap().cents.to_native(), 500);
            assert!(incoming.decode::<swapped::Pay>().is_err() && incoming.access::<swapped::Pay>().is_err());
            assert!(incoming.decode::<new::Pay>() == Ok(NEW) && incoming.access::<new::Pay>().is_err());
        }
    }
}

#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
#[rkyv(crate = rkyv)]
struct Undeclared([u32; 5]);

impl Message for Undeclared {
    const TYPE: u32 = 2;
}

impl Request for Undeclared {
    type Reply = ();
}

#[tokio::test]
async fn a_typed_mailbox_compares_undeclared_types_by_size_and_reads_bytes_as_the_oldest_version() {
    let (a, b) = pair().await;
    let (mut mailbox, to) = (b.typed_mailbox::<new::Pay>("pay", 10).unwrap(), at(&b, "pay"));
    let serving = tokio::spawn(async move {
        let (_, pay, reply) = mailbox.recv().await.unwrap();
        reply.reply(&new::Paid { id: 9 }).unwrap();
        (pay, mailbox.undecodable())
    });
    let error = a.call(&to, &Undeclared([0; 5]), DEADLINE).await.unwrap_err();
    assert!(!error.is_unknown() && error.to_string().contains("20 bytes long"), "{error}");
    let reply = a.call_bytes(&to, 2, &batched_comm::encode(&OLD).unwrap(), DEADLINE).await.unwrap();
    assert_eq!((reply.to_vec(), serving.await.unwrap()), (vec![9, 0, 0, 0], (NEW, 1)));
}

#[tokio::test]
async fn a_call_that_was_read_as_another_type_may_have_been_handled() {
    let (a, b) = pair().await;
    let (mut mailbox, to) = (b.mailbox("pay", 1).unwrap(), at(&b, "pay"));
    let serve = async {
        let incoming = soon("the request", mailbox.recv()).await.unwrap();
        assert!(incoming.decode::<swapped::Pay>().is_err() && incoming.decode::<old::Pay>().is_ok());
    };
    let ((), result) = tokio::join!(serve, a.call(&to, &OLD, DEADLINE));
    assert!(matches!(result, Err(CallError::Unanswered { .. })), "{result:?}");
}

#[tokio::test]
async fn forwarded_bytes_have_the_oldest_version_or_are_refused() {
    let (a, b) = pair().await;
    let (mut mailbox, to) = (b.mailbox("pay", 10).unwrap(), at(&b, "pay"));
    for (fee, expected) in [(0, Some(NEW)), (3, None)] {
        a.send(&to, &new::Pay { fee, ..NEW }).await.unwrap();
        let incoming = soon("the message", mailbox.recv()).await.unwrap();
        let bytes = incoming.body().to_vec();
        assert_eq!(incoming.into_parts().2.to_vec(), bytes);
        b.send_bytes(&to, 2, &bytes).await.unwrap();
        assert_eq!(soon("the forwarded message", mailbox.recv()).await.unwrap().decode::<new::Pay>().ok(), expected);
    }
}

#[tokio::test]
async fn a_message_whose_size_could_be_cut_is_not_sent() {
    type Count = usize;
    batched_comm::messages! { struct Counted { count: Count } }
    impl Message for Counted {
        const TYPE: u32 = 9;
    }
    let (a, b) = pair().await;
    let error = a.try_send(&at(&b, "in"), &Counted { count: 1 }).unwrap_err().to_string();
    assert!(error.contains("`Counted` has a `usize`"), "{error}");
}
