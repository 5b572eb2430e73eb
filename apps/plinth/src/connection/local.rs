//! Connects to the cluster that runs in a data directory on this machine.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use plinth_api::coordinator::{PROCESSES, ProcessRow, Processes};
use plinth_node::cluster_file::ClusterFile;
use plinth_types::ClusterId;

use super::request::{Refused, Sent, exchange};
use crate::files::data_dir::{authority, file_path, is_free, pid_path, token_path};
use crate::flags::AskArgs;
use crate::output::ErrorKind;

/// How long the coordinators may take to list the processes.
const ANSWER: std::time::Duration = std::time::Duration::from_secs(3);

/// What is said of a directory whose cluster runs; none where it does not.
pub(crate) fn running(data_dir: &Path) -> Option<String> {
    let mut file = File::open(pid_path(data_dir)).ok().filter(|file| !is_free(file))?;
    let mut pid = String::new();
    file.read_to_string(&mut pid).unwrap_or_default();
    let mut gateways = processes(data_dir).unwrap_or_default();
    gateways.retain(|row| row.service.starts_with("gateway-"));
    let urls: Vec<String> = gateways.into_iter().map(|row| row.url).collect();
    let at = if urls.is_empty() { String::new() } else { format!(" at {}", urls.join(", ")) };
    let shown = data_dir.to_string_lossy();
    let quoted = shlex::try_quote(&shown).ok()?;
    Some(format!(
        "a cluster already runs in {shown}{at} (process {}); stop it with `plinth down --data-dir {quoted}`, or use another --data-dir",
        pid.trim()
    ))
}

/// Refuses a directory that holds another cluster than the one of `--cluster-id`.
pub(crate) fn check_id(data_dir: &Path, meant: Option<ClusterId>) -> Result<(), Refused> {
    let Some(meant) = meant else { return Ok(()) };
    if ClusterFile::read(&file_path(data_dir)).is_ok_and(|file| file.cluster == meant) {
        return Ok(());
    }

    let message = format!(
        "{} does not hold cluster {meant}; name its directory with --data-dir, or drop --cluster-id and PLINTH_CLUSTER_ID",
        data_dir.display()
    );
    Err(Refused::of_kind(ErrorKind::Refused, message))
}

/// Where to ask about the cluster of a directory, as its administrator: the coordinators keep their ports.
pub(crate) fn coordinators(data_dir: &Path) -> anyhow::Result<AskArgs> {
    let file = ClusterFile::read(&file_path(data_dir))?;
    let ca = authority(data_dir);
    let scheme = if ca.is_some() { "https" } else { "http" };
    let urls = file.coordinators.iter().map(|entry| format!("{scheme}://{}", entry.address()));
    Ok(AskArgs {
        url: urls.collect::<Vec<_>>().join(","),
        admin_token_file: Some(token_path(data_dir)).filter(|path| path.is_file()),
        ca,
        ..AskArgs::default()
    })
}

/// The processes of the cluster of a directory, as its coordinators list them.
pub(crate) fn processes(data_dir: &Path) -> anyhow::Result<Vec<ProcessRow>> {
    let coordinators = coordinators(data_dir)?;
    let answer = exchange(&coordinators, PROCESSES.path, &Sent::Nothing, ANSWER);
    let listed = answer.and_then(super::request::Answer::read::<Processes>);
    Ok(listed?.processes)
}

#[cfg(test)]
mod tests {
    use rustix::fs::{FlockOperation, flock};

    use super::*;
    use crate::files::data_dir::runs;

    #[test]
    fn a_directory_runs_while_its_file_is_held() {
        let directory = tempfile::tempdir().unwrap();
        assert!(running(directory.path()).is_none());
        let held = File::create(pid_path(directory.path())).unwrap();
        assert!(running(directory.path()).is_none());
        flock(&held, FlockOperation::NonBlockingLockExclusive).unwrap();
        assert!(runs(directory.path()));
        let said = running(directory.path()).unwrap();
        assert!(said.contains("plinth down"), "{said}");
    }
}
