//! Values that are large enough for the storages' files, and that show which write they are from.
//!
//! Each key has one writer, which repeats a write until it is acknowledged. Every read therefore
//! has exactly one right result.

use std::time::Duration;

use anyhow::{bail, ensure};
use plinth_types::{ServiceKind, ServiceName, ServiceRef};
use tokio::time::sleep;

use super::{Shift, persist};
use crate::nemesis::Directive;
use crate::user::Fate;

const VALUE_BYTES: usize = 2_000;
/// Outlasts every run.
const FOREVER: Duration = Duration::from_hours(1);
/// The time in which the last fault ends, and the storages catch up and flush.
const SETTLING: Duration = Duration::from_secs(6);

/// Returns the text that every value of a key begins with, and that no other value contains.
pub(super) fn label(key: &str) -> String {
    format!("<{key}>")
}

/// Returns the value of a key after this many overwrites. All values have the same length.
pub(super) fn value(key: &str, overwrites: usize) -> String {
    let text = format!("{}{overwrites}", label(key));
    format!("{text:.<VALUE_BYTES$}")
}

impl Shift<'_> {
    /// Repeats a write until it is acknowledged. `purpose` describes it if that never happens.
    pub(super) async fn write_value(
        &self,
        purpose: &str,
        key: &str,
        overwrites: usize,
    ) -> anyhow::Result<()> {
        persist(purpose, async || {
            let gateway = self.scene.any_gateway();
            match self.scene.history.put(&gateway, key, value(key, overwrites)).await {
                Fate::Committed(_) => Ok(()),
                fate => bail!("the write of {key} is {fate:?}"),
            }
        })
        .await
    }

    /// Repeats a read until it has a result, which must be right. `None` expects no value.
    pub(super) async fn check_value(
        &self,
        key: &str,
        overwrites: Option<usize>,
    ) -> anyhow::Result<()> {
        let read = async || self.scene.any_gateway().get(key).await;
        let (_, found) = persist(&format!("read {key}"), read).await?;

        let expected = overwrites.map(|count| value(key, count));
        ensure!(
            found.as_deref() == expected.as_deref().map(str::as_bytes),
            "{key} is {found:?}, but its overwrites are {overwrites:?}"
        );
        Ok(())
    }

    /// Returns the storage that each node has started with.
    pub(super) fn first_storages(&self) -> Vec<ServiceRef> {
        let nodes = self.scene.gateways.iter().map(|(node, _)| node.clone());
        nodes.map(|node| ServiceRef::new(ServiceName::new(ServiceKind::Storage, 1), node)).collect()
    }

    /// Stops the random faults, and waits until the storages have every commit on disk.
    pub(super) async fn settle(&self) -> anyhow::Result<()> {
        self.order(Directive::Quiet(FOREVER));
        sleep(SETTLING).await;
        persist("find a ready epoch", async || self.layout().await).await?;
        Ok(())
    }

    /// Lets the random faults continue.
    pub(super) fn resume_faults(&self) {
        self.order(Directive::Quiet(Duration::ZERO));
    }
}
