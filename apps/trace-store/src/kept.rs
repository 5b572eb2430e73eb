//! Traces of recoveries on disk: a cluster remembers its recoveries when it is started again, and links their traces.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use prost::Message as _;
use tokio::time::sleep;

use super::{Shared, lock};

/// As many recoveries as a cluster tells of.
const KEPT: usize = 32;
/// Between two looks for something new.
const LOOK: Duration = Duration::from_secs(1);

/// Takes in what an earlier process has kept. What can't be read is no reason to have no traces at all.
pub(super) fn read(store: &Shared, file: &Path) {
    let kept = match fs::read(file) {
        Ok(bytes) => ExportTraceServiceRequest::decode(&*bytes).map_err(io::Error::other),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return,
        Err(error) => Err(error),
    };
    match kept {
        Ok(kept) => drop(lock(store).ingest(kept)),
        Err(error) => {
            tracing::warn!(%error, file = %file.display(), "the traces of earlier recoveries can't be read");
        }
    }
}

/// Writes the traces of recoveries whenever they have changed.
pub(super) async fn keep(store: Shared, file: PathBuf) {
    let mut written = lock(&store).last_recovery(KEPT);
    loop {
        sleep(LOOK).await;
        let newest = lock(&store).last_recovery(KEPT);
        if newest == written {
            continue;
        }
        let bytes = lock(&store).recoveries(KEPT).encode_to_vec();
        match replace(&file, &bytes) {
            Ok(()) => written = newest,
            Err(error) => tracing::debug!(%error, "traces of recoveries are kept later"),
        }
    }
}

fn replace(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = file.with_extension("new");
    fs::write(&new, bytes)?;
    fs::rename(new, file)
}
