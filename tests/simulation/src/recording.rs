//! The disks of a cluster at a format level that this release can open, but no longer write. `images/README.md` describes
//! the files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use flate2::read::GzDecoder;
use futures::FutureExt as _;
use plinth_store::{Batch, Disk as _, DiskDelays, Durability, SimulatedDisk, Table};
use plinth_system_config::Parameters;
use plinth_types::{ClusterId, Epoch, Key, NodeId, Value, Version};
use serde::Deserialize;

/// The prefixes of the recorded keys. No workload writes them, but the workloads' keys lie between them.
pub(crate) const PREFIXES: [&str; 3] = ["archive/", "old/", "users/"];

/// A cluster whose nodes all lost their power under writes.
#[derive(Debug, Deserialize)]
pub struct Recording {
    pub(crate) format_level: u32,
    pub(crate) cluster: ClusterId,
    /// The epoch that was serving.
    pub(crate) epoch: Epoch,
    pub(crate) parameters: Parameters,
    pub(crate) disks: BTreeMap<NodeId, RecordedDisk>,
    /// Every key that may exist under the [`PREFIXES`].
    pub(crate) keys: Vec<RecordedKey>,
}

/// Everything on one node's disk.
#[derive(Debug, Deserialize)]
pub(crate) struct RecordedDisk {
    files: BTreeMap<PathBuf, Value>,
    stores: BTreeMap<PathBuf, Tables>,
    journals: BTreeMap<PathBuf, Tables>,
}

/// The keys and values of each table.
type Tables = BTreeMap<String, Vec<(Value, Value)>>;

/// A user's key, as its last write left it.
#[derive(Debug, Deserialize)]
pub(crate) struct RecordedKey {
    pub(crate) key: Key,
    pub(crate) value: Value,
    /// `None` if the level keeps no versions, or the write was not acknowledged.
    pub(crate) mod_version: Option<Version>,
    pub(crate) kind: KeyKind,
}

/// The expected state of a recorded key after the migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum KeyKind {
    /// The key stays.
    Plain,
    /// The key stays, with a lease that outlasts every run.
    Leased,
    /// The key's lease has a few seconds left.
    Expiring,
    /// The key's only write was in flight, and may have survived.
    Unacknowledged,
}

impl Recording {
    /// Reads the recording of a format level.
    ///
    /// # Errors
    /// There is none.
    pub fn load(level: u32) -> anyhow::Result<Recording> {
        let name = format!("images/level-{level}.json.gz");
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
        let read = || -> anyhow::Result<Recording> {
            let text = std::io::read_to_string(GzDecoder::new(std::fs::File::open(&path)?))?;
            Ok(serde_json::from_str(&text)?)
        };
        read().with_context(|| format!("cannot load {}", path.display()))
    }
}

impl RecordedDisk {
    /// Fills an empty disk, which has `delays` afterwards.
    pub(crate) fn write_to(&self, disk: &SimulatedDisk, delays: DiskDelays) -> anyhow::Result<()> {
        // The simulation has no clock yet, so nothing may wait.
        disk.set_delays(DiskDelays::none());
        self.fill(disk).now_or_never().context("a disk without delays has waited")??;
        disk.set_delays(delays);
        Ok(())
    }

    async fn fill(&self, disk: &SimulatedDisk) -> anyhow::Result<()> {
        for (path, bytes) in &self.files {
            disk.write_file(path, bytes.as_bytes())?;
        }

        for (path, tables) in &self.stores {
            let (names, batch) = to_batch(tables);
            disk.open(path, &names).await?.write(batch, Durability::Synced).await?;
        }
        for (path, tables) in &self.journals {
            let (names, batch) = to_batch(tables);
            disk.open_journal(path, &names).await?.store.write(batch, Durability::Synced).await?;
        }
        Ok(())
    }
}

/// Returns the names of the tables, and a batch that writes all their rows.
fn to_batch(tables: &Tables) -> (Vec<Table>, Batch) {
    let mut names = Vec::new();
    let mut batch = Batch::new();
    for (name, rows) in tables {
        // A store wants static names. The process ends with its seed.
        let table: Table = name.clone().leak();
        names.push(table);
        for (key, value) in rows {
            batch.put(table, key.0.clone(), value.0.clone());
        }
    }
    (names, batch)
}
