//! The etcd flags of `plinth up`, which stay in effect at later starts.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

use super::flags::UpArgs;
use crate::flags::EtcdOptionArgs;
use crate::launch::ports;

/// The file in the data directory. It exists only while etcd's API is on.
const FILE: &str = "etcd.json";

/// The settings of etcd's API. The default is off.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct EtcdSettings {
    pub(super) port: Option<u16>,
    /// An absolute path. The file is not copied, so that gateways notice changes to it.
    pub(super) client_ca: Option<PathBuf>,
    /// Likewise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) client_crl: Option<PathBuf>,
    #[serde(default)]
    pub(super) options: EtcdOptionArgs,
}

impl EtcdSettings {
    /// Returns the flags of this start, and the remembered value of each omitted one.
    pub(super) fn resolve(args: &UpArgs, has_tls: bool) -> anyhow::Result<EtcdSettings> {
        if args.no_etcd {
            return Ok(EtcdSettings::default());
        }
        let path = args.data_dir.join(FILE);
        let remembered = EtcdSettings::read(&path).with_context(|| {
            format!("{} cannot be read; remove it, and give the etcd flags again", path.display())
        })?;
        let port = args.start.etcd_port.or(remembered.port);
        let options = args.start.limits.etcd.clone().or(remembered.options);

        let resolve_file = |flag: &str, given: Option<&PathBuf>, remembered: Option<&PathBuf>| {
            let Some(file) = given.or(remembered) else { return Ok(None) };
            let origin = match given {
                Some(_) => "",
                None => " (from an earlier start; --no-etcd forgets it)",
            };
            ensure!(port.is_some(), "{flag} needs --etcd-port");
            ensure!(has_tls, "{flag}{origin} needs TLS; add --tls");
            let unreadable = || format!("{flag} {}{origin} cannot be read", file.display());
            std::fs::metadata(file).with_context(unreadable)?;

            // A symbolic link is not resolved, because it may be pointed at a newer file.
            std::path::absolute(file).map(Some).with_context(unreadable)
        };
        let client_ca = resolve_file(
            "--etcd-client-ca",
            args.etcd_client_ca.as_ref(),
            remembered.client_ca.as_ref(),
        )?;
        let client_crl = resolve_file(
            "--etcd-client-crl",
            args.etcd_client_crl.as_ref(),
            remembered.client_crl.as_ref(),
        )?;
        Ok(EtcdSettings { port, client_ca, client_crl, options })
    }

    /// Fails if the port is taken. The usual advice to omit the flag would not help here.
    pub(super) fn check_port(&self) -> anyhow::Result<()> {
        let Some(port) = self.port else { return Ok(()) };
        ensure!(
            ports::check_named("--etcd-port", self.port).is_ok(),
            "port {port} of --etcd-port is taken: name a free one, or turn etcd's API off with --no-etcd"
        );
        Ok(())
    }

    fn read(path: &Path) -> anyhow::Result<EtcdSettings> {
        match std::fs::read(path) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                Ok(EtcdSettings::default())
            }
            bytes => Ok(serde_json::from_slice(&bytes?)?),
        }
    }

    /// Remembers the settings. The caller must hold the directory's lock.
    pub(super) fn save(&self, data_dir: &Path) -> anyhow::Result<()> {
        let path = data_dir.join(FILE);
        let saved = match self.port {
            Some(_) => replace(&path, &serde_json::to_vec(self)?),
            None if path.exists() => std::fs::remove_file(&path),
            None => Ok(()),
        };
        saved.with_context(|| format!("cannot update {}", path.display()))
    }
}

/// Writes a file so that a crash leaves its old or its new contents.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let aside = path.with_extension("json.new");
    let mut file = File::create(&aside)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&aside, path)
}
