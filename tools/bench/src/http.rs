//! The HTTP client for requests to a system under test.

use std::time::Duration;

/// A client for requests that take no longer than this.
pub(crate) fn client(limit: Duration) -> anyhow::Result<reqwest::Client> {
    let trusted = plinth_tls::Trust::Nobody.config()?;
    let client = reqwest::Client::builder().no_proxy().tls_backend_preconfigured(trusted);
    Ok(client.timeout(limit).build()?)
}
