//! The settings of every HTTP client that a command builds.

use plinth_api::HEADER_CLUSTER;
use plinth_types::ClusterId;
use reqwest::blocking::{Client, ClientBuilder};
use reqwest::header::{HeaderMap, HeaderValue};
use reqwest::redirect::Policy;

/// Begins a client that sends each request only to the address in its URL. A proxy or the target of a redirect would get
/// tokens and values, and through a proxy 127.0.0.1 is another machine.
///
/// With `cluster`, the services of any other cluster refuse the client's requests.
pub(crate) fn client_builder(cluster: Option<ClusterId>) -> ClientBuilder {
    let mut headers = HeaderMap::new();
    if let Some(id) = cluster
        && let Ok(id) = HeaderValue::try_from(id.to_string())
    {
        headers.insert(HEADER_CLUSTER, id);
    }
    Client::builder().no_proxy().redirect(Policy::none()).default_headers(headers)
}
