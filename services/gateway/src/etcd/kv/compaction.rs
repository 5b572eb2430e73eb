//! Compact. It stores a floor below which revisions are refused, and frees nothing: history expires by its age.
//!
//! One floor applies to everybody. A user without the role `root` raises only its own, so that it cannot keep the watches of
//! other users from resuming.

use plinth_client::{ClientError, LatestChange};
use plinth_etcd::{CompactionRequest, CompactionResponse, Status};
use plinth_service::Failure;
use plinth_types::{COMPACTED_KEY, Key, KeyRange, Mutation, Version};
use tokio::time::Instant;

use crate::access::Principal;
use crate::core::engine::Scoped;
use crate::errors::failed;
use crate::etcd::convert::header;
use crate::etcd::error::Error;

/// Compact needs the role `root` or a write grant on this key. Kubernetes' compactor keeps its state there.
const GUARD_KEY: &str = "compact_rev_key";

pub(crate) async fn run(
    scoped: &Scoped<'_>,
    request: CompactionRequest,
) -> Result<CompactionResponse, Error> {
    scoped.principal().may_compact(&KeyRange::single(&GUARD_KEY.into()))?;
    let wanted = Version(u64::try_from(request.revision).map_err(|_| Status::COMPACTED)?);
    let (database, within) = (scoped.database(), scoped.deadline());
    let began = Instant::now();
    let mut may_have_committed = false;
    while began.elapsed() < within {
        let LatestChange { version: latest, last_change } = scoped.latest_change().await?;
        let floor = compaction_floor(scoped, latest).await?;
        if wanted > latest {
            return Err(Status::FUTURE_REVISION.into());
        }

        // The current revision must stay readable.
        let wanted = wanted.min(last_change);
        if wanted <= floor {
            let is_done = may_have_committed || floor == Version::ZERO;
            return if is_done {
                Ok(CompactionResponse { header: header(last_change) })
            } else {
                Err(Status::COMPACTED.into())
            };
        }

        let key =
            own_floor_key(scoped.principal()).unwrap_or_else(|| Key::from_static(COMPACTED_KEY));
        let raise = Mutation::Set { key: key.clone(), value: wanted.to_value() };
        match database.commit_raw(latest, vec![KeyRange::single(&key)], vec![raise], within).await {
            Ok(_) => return Ok(CompactionResponse { header: header(last_change) }),
            Err(ClientError::CommitInDoubt(_)) => may_have_committed = true,
            Err(ClientError::Conflict | ClientError::TooOld) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Status::TIMEOUT.into())
}

/// Returns the row with the caller's own floor, if it is a user without the role `root`.
fn own_floor_key(principal: &Principal) -> Option<Key> {
    let known = principal.identified_user()?;
    // A caller is no owner while the cluster does not check users.
    if known.rights.is_root || principal.owner().is_none() {
        return None;
    }
    Some(Key::from([COMPACTED_KEY, b"/", known.name.as_str().as_bytes()].concat()))
}

/// Returns the oldest revision that the caller may use, given a fresh read version.
///
/// Revisions from before a restore or a loss of commits count as compacted. Clients then list their keys again, and
/// drop the writes that the cluster no longer has.
pub(crate) async fn compaction_floor(
    scoped: &Scoped<'_>,
    latest: Version,
) -> Result<Version, Failure> {
    let database = scoped.database();
    let mut keys = vec![Key::from_static(COMPACTED_KEY)];
    keys.extend(own_floor_key(scoped.principal()));
    let stored = database.get_many_raw(&keys, latest, scoped.deadline()).await.map_err(failed)?;
    let compacted =
        stored.iter().flatten().filter_map(Version::from_value).max().unwrap_or_default();

    let start = database.topology().map_or(latest.era_start(), |now| now.history_start(latest));
    Ok(compacted.max(start).max(scoped.principal().history_start()))
}
