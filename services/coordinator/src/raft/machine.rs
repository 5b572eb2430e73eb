//! The state machine in Raft: [`ClusterState`] with its place in the log. It lives in memory; its
//! snapshots are durable, and what came after the last one is applied again from the log.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use futures::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, Membership, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use plinth_store::{Batch, Durability, Store};
use plinth_types::ServiceRef;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{
    Entry, LogId, LogStore, META_TABLE, Member, SNAPSHOT_KEY, Snapshot, SnapshotMeta,
    StoredMembership, TypeConfig,
};
use crate::records::{self, RecordError};
use crate::state::{Applied, ClusterState};

/// The state and its place in the log: what a snapshot holds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Image {
    applied: Option<LogId>,
    membership: StoredMembership,
    state: Arc<ClusterState>,
}

impl Image {
    fn read(store: &dyn Store) -> Result<Option<Image>, RecordError> {
        records::read(store, META_TABLE, SNAPSHOT_KEY)
    }

    fn apply(&mut self, entry: Entry) -> Applied {
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Applied::Nothing,
            EntryPayload::Normal(command) => {
                let members = names(self.membership.membership());
                Arc::make_mut(&mut self.state).apply_in(command, &members)
            }
            EntryPayload::Membership(membership) => {
                let members = names(&membership);
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                if self.state.moving.is_some() {
                    Arc::make_mut(&mut self.state).note_members(&members);
                }
                Applied::Nothing
            }
        }
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() }
    }

    /// Writes it, unless a newer one is written: openraft builds one while it takes in another.
    async fn save(&self, store: &dyn Store, saved: &Saved) -> Result<Vec<u8>, RecordError> {
        let bytes = records::encode(SNAPSHOT_KEY, self)?;
        let writing = saved.claim(self.index(), || {
            let mut batch = Batch::new();
            batch.put(META_TABLE, SNAPSHOT_KEY, bytes.clone());
            // The log is cut behind it.
            store.write(batch, Durability::Synced)
        });
        if let Some(writing) = writing {
            writing.await?;
            saved.durable.send_if_modified(|durable| {
                let is_newer = self.index() > *durable;
                *durable = self.index().max(*durable);
                is_newer
            });
        }
        Ok(bytes.to_vec())
    }

    /// Up to where it replaces the log.
    fn index(&self) -> Option<u64> {
        self.applied.map(|applied| applied.index)
    }
}

/// The voters of each membership that Raft has, the next one last: two in its joint phase.
pub(crate) fn voters(membership: &Membership<u64, Member>) -> Vec<Vec<(u64, Member)>> {
    let of = |ids: &BTreeSet<u64>| {
        ids.iter().filter_map(|id| Some((*id, membership.get_node(id)?.clone()))).collect()
    };
    membership.get_joint_config().iter().map(of).collect()
}

fn names(membership: &Membership<u64, Member>) -> Vec<BTreeSet<ServiceRef>> {
    let named = |voters: Vec<(u64, Member)>| {
        voters.into_iter().filter_map(|(_, member)| member.service).collect()
    };
    voters(membership).into_iter().map(named).collect()
}

/// What a Raft store holds, entries included that are not known to be committed.
#[derive(Clone, Debug)]
pub(crate) struct Peek {
    /// The state as it would be with every entry applied.
    pub(crate) state: Arc<ClusterState>,
    /// The voters of each membership, the next one last.
    pub(crate) voters: Vec<Vec<(u64, Member)>>,
    /// Whether a vote was given or an entry taken.
    pub(crate) is_used: bool,
}

/// Looks into a Raft store that need not run.
///
/// # Errors
/// The disk's refusal, or a damaged record.
pub(crate) fn peek(store: &Arc<dyn Store>) -> Result<Peek, RecordError> {
    let log = LogStore::new(Arc::clone(store));
    let mut image = Image::read(&**store)?.unwrap_or_default();
    let from = image.applied.map_or(0, |applied| applied.index + 1);
    for entry in log.entries(from, None)? {
        image.apply(entry);
    }
    let voters = voters(image.membership.membership());
    let is_used = image.applied.is_some() || log.is_used()?;
    Ok(Peek { state: image.state, voters, is_used })
}

/// Up to where the snapshot goes.
///
/// # Errors
/// The disk's refusal, or a damaged snapshot.
pub(super) fn applied(store: &dyn Store) -> Result<Option<LogId>, RecordError> {
    Ok(Image::read(store)?.and_then(|image| image.applied))
}

/// Up to where snapshots replace the log.
struct Saved {
    /// The newest that is written, or on its way to the disk.
    claimed: Mutex<Option<u64>>,
    durable: watch::Sender<Option<u64>>,
}

impl Saved {
    fn new(index: Option<u64>) -> Saved {
        Saved { claimed: Mutex::new(index), durable: watch::Sender::new(index) }
    }

    /// Has one written that goes up to `index`, unless a newer one is. Writes keep their order.
    fn claim<T>(&self, index: Option<u64>, write: impl FnOnce() -> T) -> Option<T> {
        let mut claimed = self.claimed.lock();
        if index < *claimed {
            return None;
        }
        *claimed = index;
        Some(write())
    }
}

/// The state machine.
pub(crate) struct Machine {
    store: Arc<dyn Store>,
    image: Image,
    publish: watch::Sender<Arc<ClusterState>>,
    /// Up to where a snapshot is durable. Ends with the machine, which ends where one can't be written.
    saved: Arc<Saved>,
}

impl Machine {
    /// The state as of the last snapshot, and where its changes are told.
    ///
    /// # Errors
    /// The disk's refusal, or a damaged snapshot.
    pub(crate) fn open(
        store: Arc<dyn Store>,
    ) -> Result<(Machine, watch::Receiver<Arc<ClusterState>>), RecordError> {
        let image = Image::read(&*store)?.unwrap_or_default();
        let (publish, states) = watch::channel(Arc::clone(&image.state));
        let saved = Arc::new(Saved::new(image.index()));
        Ok((Machine { store, image, publish, saved }, states))
    }

    /// Up to which index a snapshot is durable.
    #[must_use]
    pub(crate) fn saved(&self) -> watch::Receiver<Option<u64>> {
        self.saved.durable.subscribe()
    }
}

/// Takes a snapshot of the state as it was when the builder was asked for.
pub(crate) struct SnapshotBuilder {
    store: Arc<dyn Store>,
    image: Image,
    saved: Arc<Saved>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let bytes = self.image.save(&*self.store, &self.saved).await.map_err(io::Error::other)?;
        Ok(Snapshot { meta: self.image.meta(), snapshot: bytes })
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.image.applied, self.image.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut answers = Vec::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            let applied = self.image.apply(entry);
            answers.extend(responder.map(|responder| (responder, applied)));
        }

        // Published before the answers are sent, so that a caller with an answer sees at least that state.
        self.publish.send_replace(Arc::clone(&self.image.state));
        for (responder, applied) in answers {
            responder.send(applied);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let (store, saved) = (Arc::clone(&self.store), Arc::clone(&self.saved));
        SnapshotBuilder { store, image: self.image.clone(), saved }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> io::Result<()> {
        let received: Image = records::decode(SNAPSHOT_KEY, &snapshot).map_err(io::Error::other)?;
        let image = Image {
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            state: received.state,
        };
        let written = image.save(&*self.store, &self.saved).await;
        written.map_err(io::Error::other)?;
        self.image = image;
        self.publish.send_replace(Arc::clone(&self.image.state));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let image = Image::read(&*self.store).map_err(io::Error::other)?;
        let Some(image) = image else { return Ok(None) };
        let bytes = records::encode(SNAPSHOT_KEY, &image).map_err(io::Error::other)?;
        Ok(Some(Snapshot { meta: image.meta(), snapshot: bytes.to_vec() }))
    }
}
