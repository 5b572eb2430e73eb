//! Reads the holder of a lock.

use plinth_access::errors::failed;
use plinth_api::locks::{LOCK_VALUE_LIMIT, LockStatus};
use plinth_client::{ClientError, Transaction};
use plinth_service::Failure;
use plinth_types::{Key, KeyRange};
use tokio::time::Instant;

use super::queue::{Contender, PAGE_BYTES, find_holder, queue_range};
use crate::engine::Scoped;

/// The state of a lock at one version.
pub struct LockReading {
    /// The state as the HTTP API shows it.
    pub status: LockStatus,
    /// The contender that holds the lock, if any.
    pub holder: Option<Contender>,
}

/// Returns the state of a lock at the latest version.
pub async fn read_lock(scoped: &Scoped<'_>, name: &Key) -> Result<LockReading, Failure> {
    scoped.authorize_read(&queue_range(name))?;
    scoped.admit_read(&KeyRange::single(name))?;
    let memory = scoped.begin_read(PAGE_BYTES).await?;
    let within = memory.time_left();
    let deadline = Instant::now() + within;

    let database = scoped.database();
    let read = database.run(within, async |transaction: Transaction| {
        let version = transaction.read_version().await?;
        let mut status = LockStatus { held: false, value: None, token: None, version };
        let Some(holder) = find_holder(scoped, name, version, deadline).await? else {
            return Ok(LockReading { status, holder: None });
        };

        status.held = true;
        let keys = holder.keys();
        let rows = database.rows_at(&keys, version, LOCK_VALUE_LIMIT as u32, within).await?;
        for (key, row) in keys.iter().zip(rows) {
            let Some(row) = row else { continue };
            if key == name {
                status.token = row.changed;
            } else if !row.is_value_omitted() {
                status.value = Some(row.value);
            }
        }
        Ok::<_, ClientError>(LockReading { status, holder: Some(holder) })
    });
    Box::pin(read).await.map_err(failed)
}
