//! The limit on the history of a cluster that was restored from a backup.

use plinth_api::storage::OLDEST_VERSION;
use plinth_api::{ErrorCode, Problem};
use plinth_types::Version;

use crate::error::ClientError;
use crate::topology::Topology;

/// Refuses a version from before the cluster was restored. It belongs to the original, or shows a partial restore.
pub(crate) fn check_origin(topology: &Topology, version: Version) -> Result<(), ClientError> {
    match &topology.backups().origin {
        Some(origin) if version < origin.completed => {
            let detail = format!(
                "version {version} is from before this cluster was restored, at version {}: read the keys again",
                origin.completed
            );
            let problem = Problem::new(ErrorCode::HistoryGone, detail)
                .with(OLDEST_VERSION, origin.completed.0);
            Err(ClientError::Refused(Box::new(problem)))
        }
        _ => Ok(()),
    }
}
