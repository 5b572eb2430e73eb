//! Raises, lifts and checks the fence of an import.

use std::time::Duration;

use plinth_api::backup::{CHANGE_BACKUP, ChangeBackup};
use plinth_api::coordinator::COORDINATED_STATE;
use plinth_import::row::ImportRow;
use plinth_service::{Context, Failure};
use plinth_system_config::Stamp;
use plinth_system_config::backup::{BackupChange, Fence, Import, Point};
use plinth_types::{Key, Version};
use tokio::time::sleep;

use super::coordinators::{ASK, CHANGE, Coordinators};
use super::readiness::Readiness;

/// The time in which all gateways learn of a new fence, as for the restore of a backup.
const SETTLE: Duration = Duration::from_secs(1);

/// Changes the fence of an import through the coordinators.
pub struct ImportFence<'a> {
    pub(super) context: &'a Context,
    pub(super) coordinators: &'a Coordinators,
    pub(super) readiness: &'a Readiness,
}

impl ImportFence<'_> {
    /// Returns the fence that is up. The coordinators are asked, because this gateway's layout may be stale.
    pub async fn current(&self) -> Result<Option<Import>, Failure> {
        let recorded = self.coordinators.ask(&COORDINATED_STATE).await?.body.recorded;
        Ok(recorded.and_then(|it| it.config.backups.unfinished_import().cloned()))
    }

    /// Returns an unfinished import that is known to have no fence, so that its partial keys are served.
    pub(super) async fn lost(&self) -> Option<ImportRow> {
        if self.readiness.topology()?.backups().unfinished_import().is_some() {
            return None;
        }
        let row = self.unfinished().await?;

        // A fence is up for as long as its row is unfinished. The import may have ended since the first read, so only
        // the same row after the coordinators' response proves the loss.
        if !matches!(self.current().await, Ok(None)) {
            return None;
        }
        self.unfinished().await.filter(|again| *again == row)
    }

    /// Returns the import's row if it is readable and unfinished.
    async fn unfinished(&self) -> Option<ImportRow> {
        let database = self.readiness.database();
        let version = database.read_version(ASK).await.ok()?;
        ImportRow::read(database, version, ASK).await.ok()?.filter(|row| !row.is_finished)
    }

    /// Raises a fence for the import of an etcd at `revision`, or of one prefix of it, and returns its name.
    pub async fn raise(&self, revision: Version, prefix: Option<&Key>) -> Result<String, Failure> {
        let runtime = self.context.runtime();
        let point = Point { version: revision, unix_ms: runtime.unix_ms() };
        let import = Import::new(runtime.random_u64(), point, prefix.cloned());

        let name = import.id().to_owned();
        self.change(BackupChange::BeginRestore(Box::new(Fence::Import(import))))
            .await
            .map(|()| name)
    }

    /// Waits until the other gateways know of a new fence.
    pub async fn settle(&self) {
        sleep(SETTLE).await;
    }

    /// Lifts the fence with this name, if it is still up. Reads and watches of its keys cannot begin before `completed` any more.
    pub async fn lift(&self, name: &str, completed: Version) -> Result<(), Failure> {
        self.change(BackupChange::end_import(name, completed)).await
    }

    async fn change(&self, change: BackupChange) -> Result<(), Failure> {
        let ImportFence { coordinators, readiness, .. } = self;
        let changed = coordinators.order(&CHANGE_BACKUP, &ChangeBackup { change }, CHANGE).await?;

        // The caller's next request should see the change. It is in force even if the layout is late.
        let stamp =
            Stamp { epoch: changed.body.epoch, config_version: changed.body.config_version };
        let _ = readiness.topology_since(stamp).await;
        Ok(())
    }
}
