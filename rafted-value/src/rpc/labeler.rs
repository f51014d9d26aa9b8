//! Adds a *label* to requests, which names the sender's types by their fingerprint. The receiver checks each request,
//! so a peer that restarts with other types is noticed at once.
//!
//! ```text
//! answer to a labeled request   meaning                                   next step
//! TypesWanted                   the fingerprint is new to the receiver    repeat it with the descriptions
//! OlderTypes                    the query is too new for the receiver     repeat it in the receiver's version
//! Refused                       the types differ, or the bytes are bad    return `Malformed`
//! ```
//!
//! In all these cases, the receiver has not carried out the request.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{Answer, Label, OLDER_TYPES, REFUSED, Request, TYPES_WANTED, with_label};
use crate::error::NotHappened;
use crate::transport::{Transport, TransportError};
use crate::value::described::DescribedTypes;

/// The maximum number of times that one request is sent.
const MAX_STEPS: usize = 4;

type Sent = Result<Bytes, TransportError>;

/// Sends requests with a label, if it has types.
#[derive(Clone, Copy, Default)]
pub(crate) struct Labeler {
    pub(crate) types: Option<&'static DescribedTypes>,
}

impl Labeler {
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
        for _ in 0..MAX_STEPS {
            let version = label.version;
            let older = match older_query(types, &request, version, node) {
                Ok(older) => older,
                Err(refusal) => return Ok(Answer::NotHappened(refusal).encode()),
            };
            let answer = send(with_label(older.as_ref().unwrap_or(&request), &label)).await?;
            if older.is_none() && !matches!(answer.get(1).copied(), Some(TYPES_WANTED | OLDER_TYPES | REFUSED)) {
                return Ok(answer);
            }
            match (Answer::decode(answer.clone()), converter) {
                (Ok(Answer::TypesWanted), _) => label.descriptions = Some(types.record.text()),
                (Ok(Answer::OlderTypes { version }), _) => label.version = version.max(oldest),
                (Ok(Answer::Refused(reason)), _) => return Ok(Answer::malformed(reason).encode()),
                (Ok(Answer::Reply(reply)), Some(converter)) => {
                    let converted = (converter.answer)(version, types.version, &reply);
                    return Ok(converted.map_or_else(Answer::malformed, Answer::Reply).encode());
                }
                _ => return Ok(answer),
            }
        }
        Err(TransportError::NotSent(format!("{node} has not accepted the types after {MAX_STEPS} attempts")))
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
}
