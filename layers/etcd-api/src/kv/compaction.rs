//! Compact. It stores a floor below which revisions are refused, and frees nothing: history expires by its age.

use plinth_data::engine::Scoped;
use plinth_data::errors::BodyError;
use plinth_data::{ClientError, LatestChange};
use plinth_etcd::{CompactionRequest, CompactionResponse, Status};
use plinth_types::Version;
use tokio::time::Instant;

use crate::convert::header;
use crate::error::Error;

pub(crate) async fn run(
    scoped: &Scoped<'_>,
    request: CompactionRequest,
) -> Result<CompactionResponse, Error> {
    scoped.authorize_compaction()?;
    let wanted = Version(u64::try_from(request.revision).map_err(|_| Status::COMPACTED)?);
    let within = scoped.deadline();
    let began = Instant::now();
    let mut may_have_committed = false;
    while began.elapsed() < within {
        let LatestChange { version: latest, last_change } = scoped.latest_change().await?;
        let floor = scoped.compaction_floor(latest).await?;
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

        match scoped.raise_compaction_floor(wanted, latest).await {
            Ok(()) => return Ok(CompactionResponse { header: header(last_change) }),
            Err(BodyError::Client(ClientError::CommitInDoubt(_))) => may_have_committed = true,
            Err(BodyError::Client(ClientError::Conflict | ClientError::TooOld)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Status::TIMEOUT.into())
}
