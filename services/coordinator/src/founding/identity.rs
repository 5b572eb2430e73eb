//! The durable records beside Raft's log: this coordinator's Raft id, its promises and its group.

use std::sync::Arc;

use plinth_api::coordinator::Founding;
use plinth_runtime::Runtime;
use plinth_store::{Batch, Durability, Store, Table};
use plinth_types::GroupId;
use serde::{Deserialize, Serialize};

use super::paxos::Acceptor;
use crate::raft;
use crate::records::{RecordError, encode, read};

const TABLE: Table = "coordinator";
const RAFT_ID: &[u8] = b"raft_id";
const PARTICIPATION: &[u8] = b"part";

/// Every table of a coordinator's store.
pub(crate) const TABLES: &[Table] = &[TABLE, raft::LOG_TABLE, raft::META_TABLE];

/// A coordinator's promises and group. The field names are part of the stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Participation {
    pub(super) acceptor: Acceptor,
    /// The founding of the group, or `None` if this coordinator joined later.
    pub(super) founding: Option<Founding>,
    /// True until the group has made this coordinator a voter.
    #[serde(default)]
    pub(super) is_joining: bool,
}

/// The records, and the store that holds them. A change is synced before it becomes visible.
pub(crate) struct Identity {
    store: Arc<dyn Store>,
    raft_id: u64,
    participation: Participation,
    /// The group and the Raft id in which the disk has lost writes. After a restart, the rollback check finds this again.
    rolled_back: Option<(GroupId, u64)>,
}

impl Identity {
    /// Reads the records. A new store gets a random Raft id.
    ///
    /// # Errors
    /// The store fails, or a record is damaged.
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
        Ok(Identity { store, raft_id, participation, rolled_back: None })
    }

    #[must_use]
    pub(super) const fn raft_id(&self) -> u64 {
        self.raft_id
    }

    #[must_use]
    pub(super) const fn participation(&self) -> &Participation {
        &self.participation
    }

    #[must_use]
    pub(super) const fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    pub(super) fn mark_rolled_back(&mut self, group: GroupId, raft_id: u64) {
        self.rolled_back = Some((group, raft_id));
    }

    /// Returns true if the Raft id may have cast votes in `group` that the disk has lost.
    pub(super) fn is_rolled_back(&self, group: GroupId) -> bool {
        self.rolled_back == Some((group, self.raft_id))
    }

    /// Updates the participation without changing the group.
    ///
    /// # Errors
    /// The store cannot be written.
    pub(super) async fn set(&mut self, participation: Participation) -> Result<(), RecordError> {
        assert_eq!(
            participation.acceptor.group, self.participation.acceptor.group,
            "invariant 1: a change of group must erase Raft's data"
        );

        if participation != self.participation {
            self.write(participation, Batch::new(), self.raft_id).await?;
        }
        Ok(())
    }

    /// Enters a new group, and erases Raft's data of the previous one in the same batch.
    ///
    /// # Errors
    /// The store cannot be written.
    pub(super) async fn enter(&mut self, participation: Participation) -> Result<(), RecordError> {
        assert!(
            self.participation.acceptor.active_group().is_none(),
            "invariant 11: a founding must not erase the log of an active group"
        );

        let mut batch = Batch::new();
        raft::erase(&mut batch);
        self.write(participation, batch, self.raft_id).await
    }

    /// Enters a group under a new Raft id, and erases Raft's data in the same batch.
    ///
    /// # Errors
    /// The store cannot be written.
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
        assert!(
            participation.acceptor.promised >= self.participation.acceptor.promised,
            "invariant 11: a promise is never taken back"
        );

        batch.put(TABLE, PARTICIPATION, encode(PARTICIPATION, &participation)?);
        self.store.write(batch, Durability::Synced).await?;
        self.raft_id = id;
        self.participation = participation;
        Ok(())
    }
}
