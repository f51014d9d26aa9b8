//! Refuses requests whose sender has other types, and converts the queries of older programs. `rpc/labeler.rs` has the
//! sender's side.

use std::time::Duration;

use bytes::Bytes;
use versioned_types::Record;

use super::{UntypedReplica, answer_fingerprint};
use crate::config::MAX_ANSWER_BYTES;
use crate::error::NotHappened;
use crate::replica::peers::known_leader;
use crate::rpc::{Answer, Label, Request, RequestBody};
use crate::stats;
use crate::value::Value;
use crate::value::conversions::Converter;
use crate::value::described::{DescribedTypes, Usage};

impl UntypedReplica {
    /// Whether a sender with this fingerprint needs no check.
    pub(crate) fn has_types(&self, fingerprint: u64) -> bool {
        self.inner.shared.factory().types().is_none_or(|own| own.fingerprint == fingerprint)
    }

    /// Whether the queries of a sender with this fingerprint need neither a check nor a conversion.
    pub(crate) fn has_same_types(&self, fingerprint: Option<u64>) -> bool {
        self.inner.shared.factory().types().map(|own| own.fingerprint) == fingerprint
    }

    /// Fails if the commands or replies of `V` differ from those of this replica's value.
    pub fn check_commands_of<V: Value>(&self) -> Result<(), NotHappened> {
        let types = DescribedTypes::of_value::<V>().filter(|types| !self.has_types(types.fingerprint));
        let verdict =
            types.and_then(|types| self.verdict(types.fingerprint, Usage::Command, &|| Some(types.record.clone())));
        verdict.unwrap_or(Ok(())).map_err(NotHappened::Malformed)
    }

    /// Returns an answer if the request must not be carried out.
    pub(super) fn check_label(&self, label: &Label, request: &mut Request) -> Option<Answer> {
        let factory = self.inner.shared.factory();
        let own = factory.types().filter(|own| own.fingerprint != label.fingerprint)?;
        let is_query = request.body.query_mut().is_some();
        let usage = match request.body {
            RequestBody::Command(_) => Usage::Command,
            _ if is_query => Usage::Query,
            _ if request.envelope.to.is_some() => Usage::Replication,
            _ => return None,
        };
        match self.verdict(label.fingerprint, usage, &|| label.descriptions.as_deref().map(Record::parse)) {
            None => Some(Answer::TypesWanted),
            Some(Ok(())) => {
                let is_too_new = is_query && own.version.max(label.oldest) < label.version;
                is_too_new.then_some(Answer::OlderTypes { version: own.version })
            }
            Some(Err(reason)) if usage == Usage::Replication => {
                stats::count(stats::UNREADABLE_ENTRIES, factory.type_name());
                Some(Answer::Refused(reason))
            }
            Some(Err(reason)) if self.leads() => Some(Answer::Refused(reason)),
            // This member may be the one with the wrong types, so the leader decides.
            Some(Err(_)) => Some(Answer::NotLeader {
                leader: known_leader(&self.inner.raft).map(|(id, member)| (id.get(), member)),
            }),
        }
    }

    /// Returns `None` if the fingerprint is new, and the sender has not described its types.
    fn verdict(
        &self,
        fingerprint: u64,
        usage: Usage,
        described: &dyn Fn() -> Option<Record>,
    ) -> Option<Result<(), String>> {
        let factory = self.inner.shared.factory();
        factory.verdicts().get((fingerprint, usage)).or_else(|| {
            let verdict = factory.types()?.compare(factory.type_name(), usage, described()?);
            if let Err(reason) = &verdict {
                tracing::error!(group = %self.inner.spec.group, %reason, "requests refused: the types differ");
            }
            factory.verdicts().insert((fingerprint, usage), verdict.clone());
            Some(verdict)
        })
    }

    /// If the sender's queries need a conversion, returns their version. A sender without a label has no attributes.
    pub(super) fn older_queries(&self, label: Option<&Label>) -> Option<(u32, Converter)> {
        let own = self.inner.shared.factory().types()?;
        let version = label.map_or(own.oldest, |label| label.version.max(own.oldest));
        Some((version, own.converter.filter(|converter| version < converter.queries_changed)?))
    }

    /// Answers a client whose queries and answers have an older version.
    pub(super) async fn answer_older(
        &self,
        (version, converter): (u32, Converter),
        mut body: RequestBody,
        timeout: Duration,
    ) -> Answer {
        let own = converter.newest;
        let Some(query) = body.query_mut() else { return self.answer_client(body, timeout).await };
        let older = query.clone();
        match self.convert(move || (converter.query)(version, own, &older)).await {
            Ok(converted) => *query = converted,
            // A client sends an empty query to find the leader.
            Err(_) if query.is_empty() => {}
            Err(error) => return Answer::malformed(format!("the query of version {version} cannot be read: {error}")),
        }
        // The caller knows the fingerprint of a converted answer. Without a translation, it would never wait.
        if let RequestBody::QueryChanged { known, query, .. } = &mut body
            && let Ok(answer) = self.read_any(query.clone()).await
        {
            let present = answer_fingerprint(&answer);
            let older = self.convert(move || (converter.answer)(own, version, &answer)).await;
            *known = if older.is_ok_and(|older| answer_fingerprint(&older) == *known) { present } else { !present };
        }
        let answer = match self.answer_client(body, timeout).await {
            Answer::Reply(answer) => answer,
            other => return other,
        };
        match self.convert(move || (converter.answer)(own, version, &answer)).await {
            Ok(answer) if answer.len() > MAX_ANSWER_BYTES => {
                Answer::NotHappened(NotHappened::TooLarge { bytes: answer.len(), max_bytes: MAX_ANSWER_BYTES })
            }
            Ok(answer) => Answer::Reply(answer),
            Err(error) => Answer::malformed(format!("the caller has version {version}, but {error}; upgrade it")),
        }
    }

    /// Runs the user's conversions, which must not block a network thread.
    async fn convert(&self, work: impl FnOnce() -> Result<Bytes, String> + Send + 'static) -> Result<Bytes, String> {
        self.inner.store.threads().run(work).await.map_err(|error| error.to_string())?
    }
}
