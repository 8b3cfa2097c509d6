//! Who may use the web UI.

use axum::extract::{ConnectInfo, Request};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderMap, HeaderValue, ORIGIN,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::peer::PeerUser;

/// The content security policy. The browser loads nothing from elsewhere, runs no code that is not in the web UI's own
/// files, and does not let other pages embed the web UI.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Middleware that protects the web UI from other websites and other users.
///
/// It refuses requests that a page of another origin could have caused, and connections from anyone but the cluster's
/// user or root. It adds security headers to all responses. Checking the access token is left to the routes.
pub(super) async fn guard(port: u16, request: Request, next: Next) -> Response {
    let caller = request.extensions().get::<ConnectInfo<PeerUser>>();
    let mut response = match problem(port, request.method(), request.headers()) {
        _ if !caller.is_some_and(|ConnectInfo(caller)| caller.is_this_user) => refuse(
            "the web UI serves only connections that the system attributes to the cluster's user, or to root",
        ),
        Some(why) => refuse(why),
        None => next.run(request).await,
    };
    let headers = response.headers_mut();
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, POLICY),
        (REFERRER_POLICY, "no-referrer"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Refuses a request whose URL lacks the web UI's access token.
pub(super) async fn without_token() -> Response {
    refuse("this address is incomplete: open the one that `consensusctl ui` prints")
}

fn refuse(why: &str) -> Response {
    (StatusCode::FORBIDDEN, format!("{why}\n")).into_response()
}

/// Checks a web UI request's headers to guard against cross-site requests. Returns the reason to refuse it, if any.
fn problem(port: u16, method: &Method, headers: &HeaderMap) -> Option<&'static str> {
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let is_here =
        |authority: &str| ["127.0.0.1", "localhost"].iter().any(|host| authority == format!("{host}:{port}"));
    // A name that leads to this machine only now may belong to a page from elsewhere.
    if !text(HOST).is_some_and(is_here) {
        return Some("the web UI is served only at 127.0.0.1 and localhost");
    }
    if let Some(origin) = text(ORIGIN)
        && !origin.strip_prefix("http://").is_some_and(is_here)
    {
        return Some("requests from other pages are refused");
    }
    // Browsers send this type to other origins only after asking, which is refused.
    let is_json = text(CONTENT_TYPE).is_some_and(|content| content.starts_with("application/json"));
    (*method != Method::GET && !is_json).then_some("changes must be sent as application/json")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(list: &[(axum::http::HeaderName, &'static str)]) -> HeaderMap {
        list.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn only_the_web_ui_itself_can_send_requests() {
        let accepts = |method: Method, list: &[_]| problem(7000, &method, &headers(list)).is_none();
        let here = (HOST, "127.0.0.1:7000");
        let json = (CONTENT_TYPE, "application/json");
        assert!(accepts(Method::GET, std::slice::from_ref(&here)));
        assert!(accepts(Method::GET, &[(HOST, "localhost:7000")]));
        assert!(accepts(Method::POST, &[here.clone(), json.clone(), (ORIGIN, "http://127.0.0.1:7000")]));
        assert!(!accepts(Method::GET, &[]), "no host");
        assert!(!accepts(Method::GET, &[(HOST, "evil.example:7000")]), "a name that was rebound");
        assert!(!accepts(Method::GET, &[(HOST, "127.0.0.1:7001")]), "another port");
        for origin in ["http://evil.example", "null", "http://127.0.0.1:8000", "https://127.0.0.1:7000"] {
            assert!(!accepts(Method::POST, &[here.clone(), json.clone(), (ORIGIN, origin)]), "{origin}");
        }
        assert!(!accepts(Method::POST, &[here, (CONTENT_TYPE, "text/plain")]), "a form of another page");
    }
}
