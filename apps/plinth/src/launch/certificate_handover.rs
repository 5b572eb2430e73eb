//! Passes a node's working certificate from the foreman to the workers that it starts.
//!
//! Every recovery starts new workers. If they read only `--tls-dir`, a refused replacement there would keep them from
//! starting, and the next failure would stop the cluster. So the foreman shares the files that it uses, and a worker
//! starts from those and treats the directory as a replacement. The copy is an anonymous memory file, because a private
//! key must not end up in the data directory and its backups.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use plinth_os::SecretFile;
use plinth_runtime::Runtime;
use plinth_tls::{Callers, CertificateInfo, Credentials, PemFiles, Role};

use super::temporary::Temporary;

/// The foreman's copy of its certificate files.
pub(crate) struct SharedFiles {
    credentials: Credentials,
    memory: SecretFile,
}

pub(crate) fn share_with_workers(credentials: &Credentials) -> io::Result<SharedFiles> {
    let memory = SecretFile::create("plinth-tls")?;
    Ok(SharedFiles { credentials: credentials.clone(), memory })
}

impl SharedFiles {
    /// Updates the copy and returns its path, which only processes of the same user can open.
    ///
    /// A worker may read during an update. The bytes change only after the directory has become valid, so a worker that
    /// reads a torn copy succeeds with the directory instead.
    pub(crate) fn publish(&self) -> io::Result<PathBuf> {
        let packed = self.credentials.files().pack();
        self.memory.overwrite(&packed)?;
        Ok(self.memory.path())
    }
}

/// Loads a service's credentials from the foreman's copy if there is a valid one, or else from the directory.
pub(crate) fn load(
    directory: &Path,
    inherited: Option<&Path>,
    callers: Callers,
) -> anyhow::Result<Credentials> {
    let start_with = |files| Credentials::new(directory, files, Role::Node, callers);
    let inherited = inherited.and_then(|path| PemFiles::unpack(&std::fs::read(path).ok()?));
    if let Some(Ok(credentials)) = inherited.map(start_with) {
        return Ok(credentials);
    }
    let shown = directory.display();
    ensure!(
        directory.is_dir(),
        "--tls-dir: there is no certificate in {shown}; create one with `plinth certs issue` or `plinth init --tls`"
    );
    let files = PemFiles::read(directory);
    let is_early = files.as_ref().is_ok_and(is_not_valid_yet);
    files.and_then(start_with).map_err(|error| {
        let error = anyhow::anyhow!("{error}");
        let context = format!("--tls-dir {shown} can't be used");
        if is_early { error.context(Temporary(context)) } else { error.context(context) }
    })
}

/// Returns true if the clock is behind the start of a certificate's validity, as it may be until it is first synchronized.
fn is_not_valid_yet(files: &PemFiles) -> bool {
    let now = Runtime::real().unix_ms();
    CertificateInfo::all(files.certificate()).iter().any(|it| it.not_before_unix_ms > now)
}
