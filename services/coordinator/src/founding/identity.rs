//! The durable records beside Raft's log: this coordinator's Raft id, its promises and its group.

use std::sync::Arc;

use plinth_api::coordinator::Founding;
use plinth_runtime::Runtime;
use plinth_store::{Batch, Durability, Store, Table};
use serde::{Deserialize, Serialize};

use super::paxos::Acceptor;
use crate::raft;
use crate::records::{RecordError, encode, read};

const TABLE: Table = "coordinator";
const RAFT_ID: &[u8] = b"raft_id";
const PARTICIPATION: &[u8] = b"part";

/// Every table of a coordinator's store.
pub(crate) const TABLES: &[Table] = &[TABLE, raft::LOG_TABLE, raft::META_TABLE];

/// A coordinator's part in the ballots, and the founding of its group.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Participation {
    /// Its part in the ballots.
    pub(super) acceptor: Acceptor,
    /// The founding of its group; none where it has joined a group that was founded without it.
    pub(super) founding: Option<Founding>,
    /// Whether the group has yet to take it in: until then it counts as one without a group.
    #[serde(default)]
    pub(super) is_joining: bool,
}

/// The durable records. Every change is synced before it is answered.
pub(crate) struct Identity {
    store: Arc<dyn Store>,
    raft_id: u64,
    participation: Participation,
}

impl Identity {
    /// Reads the records, and makes the identity of a new store.
    ///
    /// # Errors
    /// The disk's refusal, or a damaged record.
    pub(crate) async fn open(
        store: Arc<dyn Store>,
        runtime: &Runtime,
    ) -> Result<Identity, RecordError> {
        let participation = read(&*store, TABLE, PARTICIPATION)?.unwrap_or_default();
        let raft_id = match read(&*store, TABLE, RAFT_ID)? {
            Some(raft_id) => raft_id,
            None => {
                let raft_id = runtime.random_u64();
                let mut batch = Batch::new();
                batch.put(TABLE, RAFT_ID, encode(RAFT_ID, &raft_id)?);
                store.write(batch, Durability::Synced).await?;
                raft_id
            }
        };
        Ok(Identity { store, raft_id, participation })
    }

    /// Its identity in Raft.
    #[must_use]
    pub(super) const fn raft_id(&self) -> u64 {
        self.raft_id
    }

    /// Its part in the ballots.
    #[must_use]
    pub(super) const fn participation(&self) -> &Participation {
        &self.participation
    }

    /// The store.
    #[must_use]
    pub(super) const fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Writes another part.
    ///
    /// # Errors
    /// The disk's refusal.
    pub(super) async fn set(&mut self, participation: Participation) -> Result<(), RecordError> {
        if participation != self.participation {
            self.write(participation, Batch::new(), self.raft_id).await?;
        }
        Ok(())
    }

    /// Writes a part in another group: what Raft has of the one before goes in the same batch.
    ///
    /// # Errors
    /// The disk's refusal.
    pub(super) async fn enter(&mut self, participation: Participation) -> Result<(), RecordError> {
        let mut batch = Batch::new();
        raft::erase(&mut batch);
        self.write(participation, batch, self.raft_id).await
    }

    /// The same under a new identity, for one whose votes may be lost.
    ///
    /// # Errors
    /// The disk's refusal.
    pub(super) async fn enter_as(
        &mut self,
        raft_id: u64,
        participation: Participation,
    ) -> Result<(), RecordError> {
        let mut batch = Batch::new();
        raft::erase(&mut batch);
        batch.put(TABLE, RAFT_ID, encode(RAFT_ID, &raft_id)?);
        self.write(participation, batch, raft_id).await
    }

    async fn write(
        &mut self,
        participation: Participation,
        mut batch: Batch,
        id: u64,
    ) -> Result<(), RecordError> {
        batch.put(TABLE, PARTICIPATION, encode(PARTICIPATION, &participation)?);
        self.store.write(batch, Durability::Synced).await?;
        self.raft_id = id;
        self.participation = participation;
        Ok(())
    }
}
