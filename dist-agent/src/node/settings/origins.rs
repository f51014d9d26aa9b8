//! Parses `--allowed-origins`.

use axum::http::uri::Authority;

/// Parses a list of origins, and spells each as a browser does.
pub(super) fn origins(given: &str) -> Result<Vec<String>, String> {
    let wrong = |given| {
        format!(
            "{given:?} is not an origin: give SCHEME://HOST or SCHEME://HOST:PORT in ASCII, without a path or `*`, \
             such as https://app.example.com"
        )
    };
    let items = given.split(',').flat_map(str::split_whitespace);
    items.map(|item| origin(&item.to_ascii_lowercase()).ok_or_else(|| wrong(item))).collect()
}

fn origin(given: &str) -> Option<String> {
    let (scheme, rest) = given.trim_end_matches('/').split_once("://")?;
    let authority: Authority = rest.parse().ok().filter(|_| !rest.contains(['*', '@']))?;
    let is_scheme = !scheme.is_empty() && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let host = Some(authority.host()).filter(|host| is_scheme && !host.is_empty())?;
    match (scheme, authority.port_u16()) {
        (_, None) if host != rest => None,
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => Some(format!("{scheme}://{host}")),
        (_, Some(port)) => Some(format!("{scheme}://{host}:{port}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_spelled_as_by_a_browser() {
        let read = origins(" HTTPS://App.Example:443/, http://[::1]:5173\r\ntauri://localhost,").unwrap();
        assert_eq!(read, ["https://app.example", "http://[::1]:5173", "tauri://localhost"]);
        for wrong in ["*", "null", "a.example", "http://*.a", "http://a/b", "http://a:x", "http://u@a", "http://ü"] {
            assert!(origins(wrong).unwrap_err().contains(wrong));
        }
    }
}
