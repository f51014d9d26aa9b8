//! Refuses requests whose sender has other types, and finds the conversions for older programs. `rpc/labeler.rs` has
//! the sender's side.

use versioned_types::Record;

use super::UntypedReplica;
use crate::error::NotHappened;
use crate::raft::state_machine::{Raft, Shared};
use crate::replica::peers::{known_leader, leads};
use crate::rpc::{Answer, Label, Request, RequestBody};
use crate::stats;
use crate::value::Value;
use crate::value::conversions::Converter;
use crate::value::described::{DescribedTypes, Usage};

impl UntypedReplica {
    /// Fails if the commands or replies of `V` differ from those of this replica's value.
    pub fn check_commands_of<V: Value>(&self) -> Result<(), NotHappened> {
        let shared = &*self.inner.shared;
        let types = DescribedTypes::of_value::<V>().filter(|types| !has_types(shared, types.fingerprint));
        let found =
            types.and_then(|types| verdict(shared, types.fingerprint, Usage::Command, &|| Some(types.record.clone())));
        found.unwrap_or(Ok(())).map_err(NotHappened::Malformed)
    }
}

/// Whether a sender with this fingerprint needs no check.
pub(crate) fn has_types(shared: &Shared, fingerprint: u64) -> bool {
    shared.factory().types().is_none_or(|own| own.fingerprint == fingerprint)
}

/// Returns an answer if the request must not be carried out.
pub(super) fn check_label(shared: &Shared, raft: &Raft, label: &Label, request: &mut Request) -> Option<Answer> {
    let factory = shared.factory();
    let own = factory.types().filter(|own| own.fingerprint != label.fingerprint)?;
    let is_query = request.body.query_mut().is_some();
    let usage = match request.body {
        RequestBody::Command(_) => Usage::Command,
        _ if is_query => Usage::Query,
        _ if request.envelope.to.is_some() => Usage::Replication,
        _ => return None,
    };
    match verdict(shared, label.fingerprint, usage, &|| label.descriptions.as_deref().map(Record::parse)) {
        None => Some(Answer::TypesWanted),
        Some(Ok(())) => {
            let is_too_new = is_query && own.version.max(label.oldest) < label.version;
            is_too_new.then_some(Answer::OlderTypes { version: own.version })
        }
        Some(Err(reason)) if usage == Usage::Replication => {
            stats::count(stats::UNREADABLE_ENTRIES, factory.type_name());
            Some(Answer::Refused(reason))
        }
        Some(Err(reason)) if leads(raft) => Some(Answer::Refused(reason)),
        // This member may be the one with the wrong types, so the leader decides.
        Some(Err(_)) => Some(Answer::not_leader(known_leader(raft))),
    }
}

/// Returns `None` if the fingerprint is new, and the sender has not described its types.
fn verdict(
    shared: &Shared,
    fingerprint: u64,
    usage: Usage,
    described: &dyn Fn() -> Option<Record>,
) -> Option<Result<(), String>> {
    let factory = shared.factory();
    factory.verdicts().get((fingerprint, usage)).or_else(|| {
        let verdict = factory.types()?.compare(factory.type_name(), usage, described()?);
        if let Err(reason) = &verdict {
            tracing::error!(group = %shared.group(), %reason, "requests refused: the types differ");
        }
        factory.verdicts().insert((fingerprint, usage), verdict.clone());
        Some(verdict)
    })
}

/// If the sender's queries need a conversion, returns their version. A sender without a label has no attributes.
pub(super) fn older_queries(shared: &Shared, label: Option<&Label>) -> Option<(u32, Converter)> {
    let own = shared.factory().types()?;
    let version = label.map_or(own.oldest, |label| label.version.max(own.oldest));
    Some((version, own.converter.filter(|converter| version < converter.queries_changed)?))
}
