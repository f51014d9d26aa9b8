//! Finds the console's own token in the file of `--tokens`.
//!
//! The nodes read the user's file directly, so that they reload it and report its errors as they do in production.

use serde::Deserialize;

#[derive(Deserialize)]
struct TokensFile {
    client: Vec<ClientEntry>,
}

#[derive(Deserialize)]
struct ClientEntry {
    role: String,
    token: Option<String>,
    quotas: Option<Vec<String>>,
}

/// Returns the first token in the file that allows every request. Returns `None` for a file that cannot be parsed.
pub fn admin_token(path: &str) -> Option<String> {
    let file: TokensFile = toml::from_str(&std::fs::read_to_string(path).ok()?).ok()?;
    let mut admins = file.client.into_iter().filter(|client| client.role == "admin" && client.quotas.is_none());
    admins.find_map(|client| client.token)
}
