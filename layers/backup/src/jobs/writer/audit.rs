//! Notices when a timeline is no longer restorable, so that a new one begins and the status stays true.

use std::convert::Infallible;

use tokio::time::sleep;

use super::Writer;
use crate::Error;
use crate::format::{Manifest, Object};
use crate::jobs::claim::JobKind;
use crate::jobs::rows::Rows;
use crate::jobs::verification::Verify;

/// The interval between checks, in segment intervals.
const INTERVAL: u32 = 5;

pub(super) async fn run(writer: &Writer<'_>) -> Result<Infallible, Error> {
    loop {
        sleep(writer.env.limits.segment_interval * INTERVAL).await;
        // Outages are reported by the segment writer.
        if let Err(error @ (Error::Interrupted(_) | Error::Settings(_) | Error::NeedsKey(_))) =
            check(writer).await
        {
            return Err(error);
        }
    }
}

async fn check(writer: &Writer<'_>) -> Result<(), Error> {
    check_manifest(writer).await?;
    let verification = Rows::read(writer.env).await?.record::<Verify>(JobKind::Verify);
    let verification = verification.filter(|it| it.job.location == writer.job.location);
    let damage = verification.and_then(|mut record| record.job.result.damaged.remove(&writer.id));
    damage.map_or(Ok(()), |problem| Err(Error::Interrupted(problem)))
}

/// Reads the newest manifest. The backup is opened again, which also detects a key file that was replaced.
async fn check_manifest(writer: &Writer<'_>) -> Result<(), Error> {
    // Once the next manifest may exist, this one may expire.
    let newest = async || {
        let state = writer.state().await?;
        let is_ending = state.snapshot.is_some_and(|it| it.end.is_some());
        Ok::<_, Error>(state.last_snapshot.filter(|_| !is_ending).map(|it| it.number))
    };
    let Some(number) = newest().await? else { return Ok(()) };
    let store = writer.env.open(&writer.job.location).await?;
    match store.load::<Manifest>(&writer.id, Object::Manifest(number)).await {
        Err(error) if error.is_damage() && newest().await? == Some(number) => {
            Err(Error::Interrupted(error.to_string()))
        }
        result => result.map(drop),
    }
}
