//! The dashboard, a web page that each node serves. Its files need no authentication, because they contain no data.
//! Like any other client, the page gets its data from the HTTP interface, and authenticates with the user's token.

use std::sync::LazyLock;

use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse as _, Response};
use dist_agent_api::{Code, own_name};
use dist_agent_core::node_support::http_error::ApiError;

/// The Content Security Policy. The page may run only code from its own files, may not turn strings into HTML, and may
/// not connect to other hosts. Other pages may not embed it in a frame, because they could trick the user into a click
/// that drains a node.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The files of the page, each with its name, content type and content. The page refers to them by relative URLs, so
/// that it works behind a proxy with any path prefix.
const FILES: [(&str, &str, &str); 20] = [
    ("icon.svg", "image/svg+xml", include_str!("dashboard/icon.svg")),
    ("style.css", "text/css; charset=utf-8", include_str!("dashboard/style.css")),
    ("app.js", SCRIPT, include_str!("dashboard/app.js")),
    ("views.js", SCRIPT, include_str!("dashboard/views.js")),
    ("actions.js", SCRIPT, include_str!("dashboard/actions.js")),
    ("browse.js", SCRIPT, include_str!("dashboard/browse.js")),
    ("failures.js", SCRIPT, include_str!("dashboard/failures.js")),
    ("find.js", SCRIPT, include_str!("dashboard/find.js")),
    ("fields.js", SCRIPT, include_str!("dashboard/fields.js")),
    ("indexes.js", SCRIPT, include_str!("dashboard/indexes.js")),
    ("timeline.js", SCRIPT, include_str!("dashboard/timeline.js")),
    ("messages.js", SCRIPT, include_str!("dashboard/messages.js")),
    ("previews.js", SCRIPT, include_str!("dashboard/previews.js")),
    ("budget.js", SCRIPT, include_str!("dashboard/budget.js")),
    ("parts.js", SCRIPT, include_str!("dashboard/parts.js")),
    ("state.js", SCRIPT, include_str!("dashboard/state.js")),
    ("numbers.js", SCRIPT, include_str!("dashboard/numbers.js")),
    ("values.js", SCRIPT, include_str!("dashboard/values.js")),
    ("position.js", SCRIPT, include_str!("dashboard/position.js")),
    ("dom.js", SCRIPT, include_str!("dashboard/dom.js")),
];

/// The HTML of the page. The name of this program is filled in, because the page shows example commands.
static PAGE: LazyLock<String> =
    LazyLock::new(|| include_str!("dashboard/index.html").replace("{program}", &escape(own_name())));

/// The page as `/dashboard/index.html`, where it stays available if the program serves `/` itself.
static PAGE_IN_FOLDER: LazyLock<String> = LazyLock::new(|| PAGE.replace("\"dashboard/", "\""));

/// Whether the request explicitly accepts `text/html`, as browsers do. Other clients usually accept `*/*`. They get the
/// simple page from `plain_page.rs` instead of the dashboard.
pub(super) fn is_requested(headers: &HeaderMap) -> bool {
    let mut accepted = headers.get_all(header::ACCEPT).iter().filter_map(|types| types.to_str().ok());
    accepted.any(|types| types.to_ascii_lowercase().contains("text/html"))
}

pub(super) fn page() -> Response {
    respond("text/html; charset=utf-8", &PAGE)
}

/// Serves the page, or one of its scripts, styles or icons.
pub(super) async fn file(uri: Uri) -> Result<Response, ApiError> {
    let name = uri.path().rsplit('/').next().unwrap_or_default();
    if name == "index.html" {
        return Ok(respond("text/html; charset=utf-8", &PAGE_IN_FOLDER));
    }
    let file = FILES.iter().find(|(its_name, _, _)| *its_name == name);
    file.map(|(_, content_type, text)| respond(content_type, text))
        .ok_or_else(|| ApiError::new(Code::NotFound, format!("the web page has no file {name:?}: reload the page")))
}

fn respond(content_type: &'static str, text: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    (headers, text).into_response()
}

/// Escapes text for use in HTML.
pub(super) fn escape(text: &str) -> String {
    // Replace `&` first, because the other replacements contain it.
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;").replace('\'', "&#39;")
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    /// The limit on the total size of the files. Each node keeps them in memory, and each visitor downloads them.
    const MAX_BYTES: usize = 142_000;

    #[test]
    fn the_page_is_small_and_names_its_files_relative_to_itself() {
        let bytes = PAGE.len() + FILES.iter().map(|(_, _, text)| text.len()).sum::<usize>();
        assert!(bytes <= MAX_BYTES, "the page has {bytes} bytes, and {MAX_BYTES} are allowed");
        let is_served = |named: &str| FILES.iter().any(|(name, _, _)| *name == named);
        assert!(PAGE.split('"').filter_map(|part| part.strip_prefix("dashboard/")).all(is_served));
        for (name, _, text) in FILES {
            let imported = text.lines().filter_map(|line| line.split_once(" from \"./")?.1.strip_suffix("\";"));
            imported.for_each(|other| assert!(is_served(other), "{name} imports {other}"));
        }
        assert!(!PAGE.contains("=\"/") && !PAGE.contains("://"));
    }

    #[test]
    fn browsers_ask_for_the_page_and_programs_do_not() {
        let asks = |accept: &'static str| {
            is_requested(&HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(accept))]))
        };
        assert!(asks("text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"));
        assert!(!asks("*/*") && !asks("application/json") && !is_requested(&HeaderMap::new()));
    }
}
