//! Downloads identity providers' key sets for the gateway.
//!
//! This is the only request that a gateway makes outside the cluster. It needs public authorities and proxies, and must
//! not present the node's certificate, so it does not use the runtime's network.

use anyhow::{Context as _, ensure};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_system_config::JwksSource;
use plinth_tls::Trust;
use reqwest::redirect::Policy;

use crate::addresses::is_loopback;

const MAX_BYTES: usize = 1 << 20;

/// Returns the response body. The caller limits the time.
pub(crate) fn download(source: JwksSource) -> BoxFuture<'static, Result<Vec<u8>, String>> {
    get(source).map(|result| result.map_err(|error| format!("{error:#}"))).boxed()
}

async fn get(JwksSource { url, ca }: JwksSource) -> anyhow::Result<Vec<u8>> {
    let is_https = url.starts_with("https://");
    // Loading the system's authorities reads hundreds of files.
    let trusted = tokio::task::spawn_blocking(move || match &ca {
        Some(pem) => Trust::Authorities(pem.as_bytes()).config(),
        None if is_https => Trust::System.config(),
        None => Trust::Nobody.config(),
    });
    let mut client = reqwest::Client::builder()
        .tls_backend_preconfigured(trusted.await?.context("the JWKS authority can't be used")?)
        // A redirect could lead to plaintext, or to a host that the administrator did not choose.
        .redirect(Policy::none())
        .user_agent(concat!("plinth/", env!("CARGO_PKG_VERSION")));
    if is_loopback(&url) {
        client = client.no_proxy();
    }
    let mut response =
        client.build()?.get(url).send().await.map_err(reqwest::Error::without_url)?;
    let status = response.status();
    ensure!(
        !status.is_redirection(),
        "the server returned {status}; use the URL that it redirects to"
    );
    ensure!(status.is_success(), "the server returned {status}");
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        ensure!(body.len() + chunk.len() <= MAX_BYTES, "the response exceeds {MAX_BYTES} bytes");
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}
