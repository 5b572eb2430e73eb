//! The HTTP client under `object_store`. It has Plinth's TLS provider, and hides foreign objects from listings.
//!
//! Buckets allow names such as `a//b` or `a/../b`. `object_store` fails a whole listing on one of them, and takes the folder
//! marker `a/` for the object `a`. Such entries are therefore removed before it parses the response.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService,
};
use plinth_tls::Trust;
use reqwest::Url;

use crate::bucket::is_plain;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for one HTTP request. A full object then needs about 200 kB/s.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The elements of a listing at S3 or Google, and then at Azure, with the field that has the name, and that name's suffix.
const ENTRIES: [(&str, &str, &str); 4] = [
    ("Contents", "Key", ""),
    ("CommonPrefixes", "Prefix", "/"),
    ("Blob", "Name", ""),
    ("BlobPrefix", "Name", "/"),
];

/// Returns the environment's proxy for HTTPS, which sees only encrypted bytes. Plain HTTP takes no proxy, because that would
/// see the backup and its credentials, including those from a metadata service.
fn tunnel() -> Result<Option<reqwest::Proxy>, String> {
    for name in ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"] {
        if let Some(url) = crate::bucket::credentials::variable(name) {
            // The URL may contain a password, so the error does not quote it.
            let proxy = reqwest::Proxy::https(url).map_err(|_| format!("{name} is not a URL"))?;
            return Ok(Some(proxy.no_proxy(reqwest::NoProxy::from_env())));
        }
    }
    Ok(None)
}

#[derive(Clone, Debug)]
pub(super) struct Client {
    http: reqwest::Client,
    /// The number of folders in the backup's prefix, whose names need not be plain.
    depth: usize,
}

impl Client {
    /// `bundle` is the path in `AWS_CA_BUNDLE`, whose authorities replace the system's.
    pub(super) fn new(
        endpoint: Option<&Url>,
        depth: usize,
        bundle: Option<String>,
    ) -> Result<Client, String> {
        let bundle = bundle.map(std::fs::read).transpose();
        let bundle = bundle.map_err(|error| format!("cannot read AWS_CA_BUNDLE: {error}"))?;
        let tls = bundle.as_deref().map_or(Trust::System, Trust::Authorities).config();
        let tls = tls.map_err(|error| format!("AWS_CA_BUNDLE must be a PEM file: {error}"))?;
        let mut http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .user_agent(concat!("plinth/", env!("CARGO_PKG_VERSION")));
        match endpoint.and_then(Url::host_str) {
            Some("localhost" | "127.0.0.1" | "[::1]") => {}
            // RFC 6761 makes these names loopback, but not every resolver knows them.
            Some(host) if host.ends_with(".localhost") => {
                http = http.resolve(host, SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
            }
            _ => http = tunnel()?.into_iter().fold(http, reqwest::ClientBuilder::proxy),
        }
        let http = http.build().map_err(|error| error.to_string())?;
        Ok(Client { http, depth })
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let query = request.uri().query().unwrap_or_default();
        let is_listing = query.split('&').any(|pair| pair == "list-type=2" || pair == "comp=list");
        let response = self.http.call(request).await?;
        if !is_listing || !response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let is_ours =
            |name: &str| name.splitn(self.depth + 1, '/').nth(self.depth).is_some_and(is_plain);
        let mut listing = String::from_utf8_lossy(&body.bytes().await?).into_owned();
        for (entry, field, suffix) in ENTRIES {
            listing = retain_entries(&listing, entry, field, |name| {
                is_ours(name.strip_suffix(suffix).unwrap_or(name))
            });
        }
        Ok(HttpResponse::from_parts(head, bytes::Bytes::from(listing).into()))
    }
}

impl HttpConnector for Client {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl HttpService for Client {
    // The signature is what `async_trait` makes of an `async fn`.
    fn call<'a, 'b>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'b, Result<HttpResponse, HttpError>>
    where
        'a: 'b,
        Self: 'b,
    {
        self.send(request).boxed()
    }
}

/// Returns `xml` without each `entry` element whose `field` is rejected. XML escapes `<` in text, so no name looks like a
/// tag. An entry that is malformed stays, for the parser to report.
fn retain_entries(xml: &str, entry: &str, field: &str, keep: impl Fn(&str) -> bool) -> String {
    let (open, close, field) = (format!("<{entry}>"), format!("</{entry}>"), format!("<{field}>"));
    let mut kept = String::with_capacity(xml.len());
    for piece in xml.split_inclusive(&close) {
        let foreign = piece.split_once(&open).filter(|(_, inside)| {
            let name = inside.split_once(&field).and_then(|(_, rest)| rest.split_once("</"));
            inside.ends_with(&close) && name.is_some_and(|(name, _)| !keep(name))
        });
        kept.push_str(foreign.map_or(piece, |(before, _)| before));
    }
    kept
}
