//! Adds a *label* to requests, which names the sender's types by their fingerprint. The receiver checks each request,
//! so a peer that restarts with other types is noticed at once.
//!
//! ```text
//! answer to a labeled request   meaning                                   next step
//! TypesWanted                   the fingerprint is new to the receiver    repeat it with the descriptions
//! OlderTypes                    the query is too new for the receiver     repeat it in the receiver's version
//! Refused                       the types differ, or the bytes are bad    return `Malformed`
//! Malformed                     the receiver's program knows no labels    repeat it without a label
//! ```
//!
//! In all these cases, the receiver has not carried out the request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Answer, Label, NOT_HAPPENED, OLDER_TYPES, REFUSED, Request, TYPES_WANTED, with_label};
use crate::error::NotHappened;
use crate::transport::{Transport, TransportError};
use crate::value::described::DescribedTypes;

/// How long a node gets no labels after it has not understood one. A failed request ends this time early, because the
/// node may restart with another program.
const UNLABELED_PERIOD: Duration = Duration::from_secs(10);
/// The maximum number of times that one request is sent.
const MAX_STEPS: usize = 4;

type Sent = Result<Bytes, TransportError>;

/// Sends requests with a label, if it has types. Clones share their knowledge about nodes.
#[derive(Clone, Default)]
pub(crate) struct Labeler {
    pub(crate) types: Option<&'static DescribedTypes>,
    /// The nodes that know no labels, and when they have last shown that.
    old_nodes: Arc<Mutex<BTreeMap<String, Instant>>>,
}

impl Labeler {
    pub(crate) fn with_types(self, types: Option<&'static DescribedTypes>) -> Self {
        Self { types, ..self }
    }

    /// Like [`Transport::call`].
    pub(crate) fn call<'a>(
        &'a self,
        transport: &'a dyn Transport,
        node: &'a str,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Sent> {
        match self.types {
            Some(types) => {
                Box::pin(self.exchange(types, node, request, move |request| transport.call(node, request, timeout)))
            }
            None => transport.call(node, request, timeout),
        }
    }

    /// Sends a request with `send`, until the receiver has all that it needs.
    pub(crate) async fn exchange(
        &self,
        types: &DescribedTypes,
        node: &str,
        request: Bytes,
        send: impl Fn(Bytes) -> crate::transport::BoxFuture<Sent>,
    ) -> Sent {
        let converter = types.converter.filter(|converter| converter.queries_changed > types.oldest);
        let oldest = converter.map_or(types.version, |_| types.oldest);
        let mut label = Label { fingerprint: types.fingerprint, version: types.version, oldest, descriptions: None };
        let mut is_old = self.old_nodes.lock().get(node).is_some_and(|since| since.elapsed() < UNLABELED_PERIOD);
        for _ in 0..MAX_STEPS {
            let version = if is_old { oldest } else { label.version };
            let older = match older_query(types, &request, version, node) {
                Ok(older) => older,
                Err(refusal) => return Ok(Answer::NotHappened(refusal).encode()),
            };
            let plain = older.as_ref().unwrap_or(&request);
            let sending = send(if is_old { plain.clone() } else { with_label(plain, &label) });
            let answer = sending.await.inspect_err(|_| self.forget(node))?;
            if older.is_none()
                && !matches!(answer.get(1).copied(), Some(NOT_HAPPENED | TYPES_WANTED | OLDER_TYPES | REFUSED))
            {
                return Ok(answer);
            }
            match (Answer::decode(answer.clone()), converter) {
                (Ok(Answer::TypesWanted), _) => label.descriptions = Some(types.record.text()),
                (Ok(Answer::OlderTypes { version }), _) => label.version = version.max(oldest),
                (Ok(Answer::Refused(reason)), _) => return Ok(Answer::malformed(reason).encode()),
                (Ok(Answer::NotHappened(NotHappened::Malformed(_))), _) if is_old => {
                    self.forget(node);
                    return Ok(answer);
                }
                (Ok(Answer::NotHappened(NotHappened::Malformed(_))), _) => {
                    self.remember_old(node);
                    is_old = true;
                }
                (Ok(Answer::Reply(reply)), Some(converter)) => {
                    let converted = (converter.answer)(version, types.version, &reply);
                    return Ok(converted.map_or_else(Answer::malformed, Answer::Reply).encode());
                }
                _ => return Ok(answer),
            }
        }
        Err(TransportError::NotSent(format!("{node} has not accepted the types after {MAX_STEPS} attempts")))
    }

    fn remember_old(&self, node: &str) {
        let mut nodes = self.old_nodes.lock();
        nodes.retain(|_, since| since.elapsed() < UNLABELED_PERIOD);
        nodes.insert(node.to_owned(), Instant::now());
    }

    fn forget(&self, node: &str) {
        self.old_nodes.lock().remove(node);
    }
}

/// Converts the query of a request to `version`. Returns `None` if the request needs no conversion.
fn older_query(
    types: &DescribedTypes,
    request: &Bytes,
    version: u32,
    node: &str,
) -> Result<Option<Bytes>, NotHappened> {
    let Some(converter) = types.converter.filter(|converter| version < converter.queries_changed) else {
        return Ok(None);
    };
    let Ok(mut request) = Request::decode(request.clone()) else { return Ok(None) };
    let Some(query) = request.body.query_mut() else { return Ok(None) };
    let Ok(older) = (converter.query)(types.version, version, &query[..]) else {
        let (group, lagging) = (request.envelope.group, vec![node.to_owned()]);
        return Err(NotHappened::VersionNotReadable {
            group,
            version: types.version,
            readable: Some(version),
            lagging,
        });
    };
    *query = older;
    Ok(Some(request.encode()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::ClusterTag;

    #[test]
    fn the_bytes_of_a_label_and_of_its_answers_are_these() {
        let label = Label { fingerprint: 7, version: 3, oldest: 2, descriptions: None };
        let labeled = with_label(&Request::encode_command((ClusterTag::default(), 0), "g", b"c"), &label);
        assert!(labeled.ends_with(&[b'g', 40, 7, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 2, 0, 0, 0, 0, 6, b'c']));
        assert_eq!(Request::decode_labeled(labeled).unwrap().1, Some(label));
        assert_eq!(Answer::TypesWanted.encode()[..], [1, 40]);
        assert_eq!(Answer::OlderTypes { version: 2 }.encode()[..], [1, 41, 2, 0, 0, 0]);
        assert_eq!(Answer::malformed("r".into()).encode_for(true)[..], [1, 42, 1, 0, 0, 0, b'r']);
    }

    #[tokio::test(start_paused = true)]
    async fn a_program_that_knows_no_labels_gets_the_released_request() {
        let types = DescribedTypes::of::<(), u64, (), (), ()>(1, None);
        let (labeler, labeled) = (Labeler::default(), Mutex::new(Vec::new()));
        let request = Request::encode_command((ClusterTag::default(), 0), "g", b"command");
        let send = |sent: Bytes| -> crate::transport::BoxFuture<Sent> {
            assert_eq!(Request::decode(sent.clone()), Request::decode(request.clone()));
            labeled.lock().push(sent != request);
            let answer = if sent == request { Answer::Done } else { Answer::malformed("malformed request".into()) };
            Box::pin(std::future::ready(Ok(answer.encode())))
        };
        for pause in [Duration::ZERO, Duration::ZERO, UNLABELED_PERIOD] {
            tokio::time::advance(pause).await;
            assert_eq!(labeler.exchange(&types, "n1", request.clone(), send).await, Ok(Answer::Done.encode()));
        }
        assert_eq!(*labeled.lock(), [true, false, false, true, false]);
    }
}
