//! Protects services from DNS rebinding.
//!
//! A web page can point its own host name at any address that its browser reaches, and then call the service there as its
//! own origin. That includes a container's port that is published on loopback, so the listening address does not matter.
//!
//! Such a request has a foreign `Host`, but so have requests from reverse proxies and from programs that use an alias. A
//! request is therefore refused only if it also comes directly from a browser, judged by headers that a script cannot control.

use std::net::Ipv4Addr;

use http::{HeaderMap, HeaderValue, Request, Version, header};
use plinth_api::ErrorCode;

use crate::Failure;

/// Refuses a browser's request for a host name other than `localhost` or the one in `own_address`.
///
/// # Errors
/// `unauthenticated`, with the ways to be served.
pub fn refuse_foreign_page<B>(request: &Request<B>, own_address: &str) -> Result<(), Failure> {
    let headers = request.headers();
    if !is_from_browser(headers) || is_proxied(request) {
        return Ok(());
    }
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let name = without_port(host).trim_end_matches('.');
    let is_address = host.starts_with('[') || name.parse::<Ipv4Addr>().is_ok();
    let is_localhost =
        name.rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("localhost"));
    if is_address || is_localhost || name.eq_ignore_ascii_case(without_port(own_address)) {
        return Ok(());
    }
    let detail = format!(
        "a web page at {host} may not use this service anonymously: open it as localhost or by its IP address, \
         send a token, or have your reverse proxy add a Via header"
    );
    Err(Failure::new(ErrorCode::Unauthenticated, detail))
}

fn without_port(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// A same-origin GET has no `Origin`. It has `Accept-Language`, which a script can change but not remove. Some HTTP
/// libraries send that too, but mostly without the browsers' exact `Connection` header, which no script can change.
fn is_from_browser(headers: &HeaderMap) -> bool {
    let keeps_alive = headers.get(header::CONNECTION).is_some_and(|value| value == "keep-alive");
    headers.contains_key(header::ORIGIN)
        || (keeps_alive && headers.contains_key(header::ACCEPT_LANGUAGE))
}

fn is_proxied<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    let connection = headers.get(header::CONNECTION).map(HeaderValue::as_bytes);
    // A script can add these headers, but cannot remove the browser's `Connection: keep-alive`.
    let is_forwarded = connection != Some(b"keep-alive")
        && ["forwarded", "x-forwarded-for", "x-real-ip"]
            .iter()
            .any(|name| headers.contains_key(*name));
    // With a foreign name, browsers use this header and HTTP/2 only over HTTPS, where the certificate proves the name.
    let used_https = headers.contains_key("sec-fetch-mode") || request.version() == Version::HTTP_2;
    is_forwarded
        || used_https
        || headers.contains_key(header::VIA)
        || connection == Some(b"close")
        || request.version() == Version::HTTP_10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_direct_browser_requests_for_foreign_names_are_refused() {
        let (language, direct) = (("accept-language", "en"), ("connection", "keep-alive"));
        let forwarded = ("x-forwarded-for", "192.0.2.1");
        for (host, headers, is_served) in [
            ("other.example:4000", &[("origin", "http://other.example:4000")][..], false),
            ("other.example:4000", &[language, direct], false),
            ("other.example", &[language, direct, forwarded], false),
            ("localhost.other.example", &[language, direct], false),
            ("127.0.0.1.other.example", &[language, direct], false),
            ("localhost:4000", &[language, direct], true),
            ("db.localhost", &[language, direct], true),
            ("127.0.0.1:4000", &[language, direct], true),
            ("[::1]:4000", &[language, direct], true),
            ("node-1:4000", &[language, direct], true),
            ("db.example", &[direct], true),
            ("db.example", &[language], true),
            ("db.example", &[language, ("connection", "Keep-Alive")], true),
            ("db.example", &[language, forwarded], true),
            ("db.example", &[language, ("connection", "close")], true),
            ("db.example", &[language, direct, ("via", "1.1 proxy")], true),
            ("db.example", &[language, direct, ("sec-fetch-mode", "cors")], true),
        ] {
            let request = Request::builder().header("host", host);
            let request = headers
                .iter()
                .fold(request, |request, (name, value)| request.header(*name, *value));
            let result = refuse_foreign_page(&request.body(()).unwrap(), "node-1:4000");
            assert_eq!(result.is_ok(), is_served, "{host} {headers:?}");
        }
    }
}
