//! Reads documents from the gateways of a cluster that is starting.

use anyhow::Context as _;
use serde::de::DeserializeOwned;

/// Returns the response of the first gateway that gives one.
pub(super) async fn first<T: DeserializeOwned>(
    client: &reqwest::Client,
    gateways: &[String],
    path: &str,
) -> Option<T> {
    for gateway in gateways {
        if let Ok(document) = get(client, gateway, path).await {
            return Some(document);
        }
    }
    None
}

pub(super) async fn get<T: DeserializeOwned>(
    client: &reqwest::Client,
    base: &str,
    path: &str,
) -> anyhow::Result<T> {
    let answer = client.get(format!("{base}{path}")).send().await?.error_for_status()?;
    answer.json().await.with_context(|| format!("{base}{path} returned an unexpected response"))
}
