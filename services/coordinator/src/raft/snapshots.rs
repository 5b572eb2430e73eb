//! Splits a snapshot into chunks that fit a call's time limit, and assembles them again.

use std::sync::Arc;

use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;

use super::wire::{ChunkMeta, Refusal, RemoteError, Segment, SnapshotAnswer, SnapshotChunk};
use super::{Raft, Snapshot, SnapshotMeta, Vote};
use crate::config::SNAPSHOT_CHUNK_BYTES;

/// Returns the chunks in the order of sending. There is at least one.
pub(super) fn chunks(vote: Vote, snapshot: &Snapshot) -> impl Iterator<Item = SnapshotChunk> {
    let SnapshotMeta { last_log_id, last_membership } = snapshot.meta.clone();
    let snapshot_id =
        last_log_id.map_or_else(|| "0".to_owned(), |id| format!("{}-{}", id.leader_id, id.index));
    let meta = ChunkMeta { last_log_id, last_membership, snapshot_id };

    let bytes = &snapshot.snapshot;
    (0..bytes.len().max(1)).step_by(SNAPSHOT_CHUNK_BYTES).map(move |offset| {
        let end = bytes.len().min(offset + SNAPSHOT_CHUNK_BYTES);
        let data = bytes[offset..end].to_vec();
        SnapshotChunk { vote, meta: meta.clone(), offset, data, done: end == bytes.len() }
    })
}

/// The snapshot that this member is receiving. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct IncomingSnapshot(Arc<Mutex<Option<Partial>>>);

struct Partial {
    /// The sender's vote and the snapshot's id. Two leaders may encode the same snapshot differently.
    source: (Vote, String),
    bytes: Vec<u8>,
}

impl IncomingSnapshot {
    /// Accepts a chunk, and installs the snapshot after its last one. A deposed leader only learns the newer vote.
    ///
    /// # Errors
    /// Earlier chunks are missing, or Raft has stopped.
    pub(crate) async fn receive(&self, raft: &Raft, chunk: SnapshotChunk) -> SnapshotAnswer {
        let (sender, own) = (chunk.vote, raft.with_raft_state(|state| *state.vote_ref()).await?);
        if sender >= own
            && let Some(snapshot) = self.add(chunk).map_err(RemoteError::Refused)?
        {
            return Ok(raft.install_full_snapshot(sender, snapshot).await?);
        }
        Ok(SnapshotResponse::new(own))
    }

    /// Returns the snapshot once it is complete. A repeated chunk discards those after it.
    pub(super) fn add(&self, chunk: SnapshotChunk) -> Result<Option<Snapshot>, Refusal> {
        let SnapshotChunk { vote, meta, offset, data, done } = chunk;
        let ChunkMeta { last_log_id, last_membership, snapshot_id } = meta;
        let source = (vote, snapshot_id);

        let mut partial = self.0.lock();
        let continued = partial.take_if(|it| it.source == source && offset <= it.bytes.len());
        let mut bytes = continued.map(|it| it.bytes).unwrap_or_default();
        if offset > bytes.len() {
            let at = |offset| Segment { id: source.1.clone(), offset };
            return Err(Refusal::SnapshotMismatch { expect: at(0), got: at(offset) });
        }
        bytes.truncate(offset);
        bytes.extend(data);

        if !done {
            *partial = Some(Partial { source, bytes });
            return Ok(None);
        }
        *partial = None;
        Ok(Some(Snapshot { meta: SnapshotMeta { last_log_id, last_membership }, snapshot: bytes }))
    }
}
