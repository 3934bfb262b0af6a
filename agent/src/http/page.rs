//! The web UI, and the Content Security Policy that keeps members' strings in it from becoming markup or code.

use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{HeaderMap, Response};
use sha2::{Digest, Sha256};

use super::body::Body;
use super::text_format::prefers;

const PAGE: &str = include_str!("page.html");

/// The content security policy. It allows only the page's own script and style, and requests to the agent.
static POLICY: LazyLock<String> = LazyLock::new(|| {
    format!(
        "default-src 'none'; connect-src 'self'; script-src {}; style-src {}; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
        hash("script"),
        hash("style")
    )
});

/// The hash of the content of the page's only element with this tag, in the form for policies.
fn hash(tag: &str) -> String {
    let (_, rest) = PAGE.split_once(&format!("<{tag}>")).unwrap_or_default();
    let (content, _) = rest.split_once(&format!("</{tag}>")).unwrap_or_default();
    format!("'sha256-{}'", STANDARD.encode(Sha256::digest(content)))
}

/// True if these are the headers of a browser that opens a page.
pub(super) fn is_wanted(headers: &HeaderMap) -> bool {
    prefers(headers, ("text", "html"), ("text", "plain"))
}

/// The web UI. It contains no data; its script fetches them.
pub(super) fn response() -> Response<Body> {
    let mut response = Response::new(Body::whole(PAGE));
    let headers = response.headers_mut();
    let mut set = |name: HeaderName, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(name, value);
        }
    };
    set(header::CONTENT_TYPE, "text/html; charset=utf-8");
    set(header::CONTENT_SECURITY_POLICY, &POLICY);
    set(header::REFERRER_POLICY, "no-referrer");
    set(header::VARY, "accept");
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_web_ui_is_small_and_self_contained() {
        assert!(PAGE.len() <= 66_000, "{}", PAGE.len());
        for tag in ["script", "style"] {
            assert_eq!(PAGE.matches(&format!("<{tag}")).count(), 1, "{tag}");
            assert_eq!(PAGE.matches(&format!("<{tag}>")).count(), 1, "{tag}");
        }
        // The SVG namespace looks like a URL, but is never fetched.
        let text = PAGE.replace("http://www.w3.org/2000/svg", "");
        for outside in ["://", " src=", "url(", "@import", " style=", "innerHTML"] {
            assert!(!text.contains(outside), "{outside}");
        }
    }

    #[test]
    fn the_content_security_policy_has_the_hashes_of_the_script_and_the_style() {
        let nothing = STANDARD.encode(Sha256::digest(""));
        assert!(
            POLICY.matches("'sha256-").count() == 2 && !POLICY.contains(&nothing),
            "{}",
            *POLICY
        );
        let response = response();
        let policy = response.headers()[header::CONTENT_SECURITY_POLICY]
            .to_str()
            .unwrap();
        assert_eq!(policy, *POLICY);
    }

    #[test]
    fn only_clients_that_prefer_html_get_the_web_ui() {
        let wanted = |accept: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, accept.parse().unwrap());
            is_wanted(&headers)
        };
        assert!(wanted(
            "text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,*/*;q=0.8"
        ));
        for accept in [
            "*/*",
            "text/plain",
            "application/json",
            "text/html;q=0,*/*",
            "text/*",
        ] {
            assert!(!wanted(accept), "{accept}");
        }
        assert!(!is_wanted(&HeaderMap::new()));
    }
}
