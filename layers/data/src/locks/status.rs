//! Reads the holder of a lock.

use plinth_api::locks::{LOCK_VALUE_LIMIT, LockStatus};
use plinth_client::{FirstRead, Isolation};
use plinth_service::Failure;
use plinth_types::{Key, KeyRange};
use tokio::time::Instant;

use super::queue::{Contender, PAGE_BYTES, find_holder, queue_range};
use crate::engine::Scoped;
use crate::transaction::Transaction;

/// The state of a lock at one version.
pub struct LockReading {
    /// The state as the HTTP API shows it.
    pub status: LockStatus,
    /// The contender that holds the lock, if any.
    pub holder: Option<Contender>,
}

/// Returns the state of a lock at the latest version.
pub async fn read_lock<'s>(scoped: &'s Scoped<'s>, name: &Key) -> Result<LockReading, Failure> {
    scoped.authorize_read(&queue_range(name))?;
    scoped.admit_read(&KeyRange::single(name))?;
    let memory = scoped.begin_read(PAGE_BYTES).await?;
    let within = memory.time_left();
    let deadline = Instant::now() + within;

    let read = |transaction: Transaction<'s>| async move {
        let version = transaction.read_version().await?;
        let mut status = LockStatus { held: false, value: None, token: None, version };
        let Some(holder) = find_holder(scoped, name, version, deadline).await? else {
            return Ok(LockReading { status, holder: None });
        };

        status.held = true;
        let keys = holder.keys();
        let rows =
            transaction.get_rows(&keys, Isolation::Snapshot, LOCK_VALUE_LIMIT as u32).await?;
        for (key, row) in keys.iter().zip(rows) {
            let Some(row) = row else { continue };
            if key == name {
                status.token = row.changed;
            } else if !row.is_value_omitted() {
                status.value = Some(row.value);
            }
        }
        Ok(LockReading { status, holder: Some(holder) })
    };
    Ok(Box::pin(scoped.transact(FirstRead::Latest, within, read)).await?.value)
}
