//! A watch of a key fires promptly in a healed cluster. The model checks what watches report.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::time::{Instant, sleep};

use crate::scene::Scene;
use crate::user::{Fate, Gateway};

const KEY: &str = "watched";
/// The head start of the watch.
const PAUSE: Duration = Duration::from_millis(150);
/// Where nothing is broken, a watch tells of a commit within so long.
const PROMPT: Duration = Duration::from_secs(2);

/// Where nothing is broken, a watch fires soon after a commit.
pub(crate) async fn fires(scene: &Scene, gateway: &Gateway) -> anyhow::Result<()> {
    let before = scene.history.get(gateway, KEY).await.context("a read is not answered")?;
    let value = format!("to be watched at {}", scene.history.moment());
    let write = async {
        sleep(PAUSE).await;
        let fate = scene.history.put(&scene.any_gateway(), KEY, value.clone()).await;
        (fate, Instant::now())
    };
    let watch = async {
        let told = gateway.watch(KEY, before.as_ref(), 2 * PROMPT).await;
        (told, Instant::now())
    };
    let ((fate, written), (told, heard)) = tokio::join!(write, watch);
    ensure!(matches!(fate, Fate::Committed(_)), "a write is {fate:?}");
    let told = told?.value.map(|value| value.0);
    let late = heard.saturating_duration_since(written);
    ensure!(
        told.as_deref() == Some(value.as_bytes()) && late < PROMPT,
        "{value:?} was written, and {late:?} after its commit a watch told {told:?}"
    );
    Ok(())
}
