//! The problems with the keys that verify the tokens of end users.

use dist_agent_auth::{Clients, KeyProblem};

use super::{BuildProblem as _, Problem, Severity};

pub(crate) fn of_keys(node: &str, clients: &Clients) -> Vec<Problem> {
    let problem = |(signer, found): (&str, KeyProblem)| match found {
        KeyProblem::NotFetched { since, reason, has_keys } => {
            let (severity, result) = match has_keys {
                true => (Severity::Warning, "so new keys are refused, and withdrawn ones stay valid"),
                false => (Severity::Critical, "so none of its users is admitted"),
            };
            let message = format!(
                "{node} cannot fetch the keys of the signer {signer:?}, {result}. Check its `jwks_uri`, and that the \
                 node can reach it. Reason: {reason}"
            );
            Problem::new(severity, "keys_not_fetched", node, message).since(since)
        }
        // Strangers can send such tokens, so this is never critical.
        KeyProblem::Unknown { since, count, id, is_fetched } => {
            let remedy = match is_fetched {
                true => "check that its `jwks_uri` belongs to its `issuer`",
                false => "replace its `jwks_file` with `jwks_uri`",
            };
            let message = format!(
                "{node} has refused {count} tokens whose key the signer {signer:?} lacks, most recently for the `kid` \
                 {id}. If users cannot log in, {remedy}"
            );
            Problem::new(Severity::Warning, "keys_unknown", node, message).since(since)
        }
    };
    clients.key_problems().map(problem).collect()
}
