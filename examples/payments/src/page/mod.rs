//! The page at `/`, which calls the other routes from the browser.

use axum::http::header::{CONTENT_SECURITY_POLICY, HeaderName, X_CONTENT_TYPE_OPTIONS};
use axum::response::Html;

const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");

/// The page loads nothing from other sites, and other sites can't embed it.
const POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; \
                      connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'";

/// Returns the page with its style and script in one response, so that all three belong to the same
/// version during a rolling deployment.
pub(crate) async fn show() -> ([(HeaderName, &'static str); 2], Html<String>) {
    let headers = [(CONTENT_SECURITY_POLICY, POLICY), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    let page = include_str!("index.html");
    (headers, Html(page.replace("/* page.css */", STYLE).replace("/* page.js */", SCRIPT)))
}
