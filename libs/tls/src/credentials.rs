//! A process's certificate and trusted authorities, reloaded when their files change.
//!
//! A replacement takes effect only if it passes validation. Until then the previous files stay in use, which also covers
//! the moment between writing a new key and writing its certificate.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};
use tokio::time::Instant;

use crate::certificate::CertificateInfo;
use crate::error::CredentialsError;
use crate::files::PemFiles;
use crate::validation::{Identity, Role};
use crate::verifier::server_name;

/// The shortest time between two reads of the files.
pub(crate) const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Who may connect to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callers {
    /// Anyone: users and operators authenticate with tokens.
    Anyone,
    /// Any caller with a certificate from one of the authorities.
    Services,
}

/// The condition of the certificate in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CredentialsStatus {
    /// The certificate of the chain that expires first, which may be an authority's.
    pub first_to_expire: Option<CertificateInfo>,
    /// Why the files on disk are not the ones in use.
    pub refusal: Option<String>,
}

struct State {
    identity: Identity,
    role: Role,
    /// The host that a replacement must be valid for.
    host: Option<ServerName<'static>>,
    read_at: Instant,
    refusal: Option<String>,
}

/// The credentials of a node or client. Clones share the loaded files.
#[derive(Clone)]
pub struct Credentials {
    directory: PathBuf,
    callers: Callers,
    state: Arc<Mutex<State>>,
}

impl Credentials {
    /// Reads a certificate directory for a program that connects to a cluster.
    ///
    /// # Errors
    /// The files are unreadable or not valid for client authentication.
    pub fn read(directory: &Path, callers: Callers) -> Result<Credentials, CredentialsError> {
        Credentials::new(directory, PemFiles::read(directory)?, Role::Client, callers)
    }

    /// Starts with `files`, and takes replacements from `directory`.
    ///
    /// # Errors
    /// The files are not valid for the role.
    pub fn new(
        directory: &Path,
        files: PemFiles,
        role: Role,
        callers: Callers,
    ) -> Result<Credentials, CredentialsError> {
        let identity = Identity::new(files, role)?;
        let state = State { identity, role, host: None, read_at: Instant::now(), refusal: None };
        let state = Arc::new(Mutex::new(state));
        Ok(Credentials { directory: directory.to_owned(), callers, state })
    }

    /// Requires replacements to be valid for `address` (`host:port`), where peers reach this process.
    ///
    /// # Errors
    /// The certificate in use is not valid for it either. Nothing is required then, so that renewals still work.
    pub fn require_address(&self, address: &str) -> Result<(), CredentialsError> {
        let Ok(host) = server_name(address) else { return Ok(()) };
        let mut state = self.current();
        state.identity.check_host(&host)?;
        state.host = Some(host);
        Ok(())
    }

    /// Returns the settings of a client that presents this certificate.
    #[must_use]
    pub fn client_config(&self) -> ClientConfig {
        ClientConfig::clone(&self.current().identity.client)
    }

    /// Reports the expiry of the certificate in use, and any refused replacement.
    #[must_use]
    pub fn status(&self) -> CredentialsStatus {
        let state = self.current();
        let first_to_expire = state.identity.first_to_expire.clone();
        CredentialsStatus { first_to_expire, refusal: state.refusal.clone() }
    }

    /// Returns the files in use.
    #[must_use]
    pub fn files(&self) -> PemFiles {
        self.current().identity.files.clone()
    }

    /// Reads the directory now, without waiting for the next periodic read.
    pub fn reload(&self) {
        self.state.lock().reload(&self.directory);
    }

    pub(crate) fn configs(&self) -> (Arc<ServerConfig>, Arc<ClientConfig>) {
        let state = self.current();
        let server = match self.callers {
            Callers::Anyone => &state.identity.open_server,
            Callers::Services => &state.identity.mutual_server,
        };
        (Arc::clone(server), Arc::clone(&state.identity.client))
    }

    fn current(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if state.read_at.elapsed() >= RELOAD_INTERVAL {
            state.reload(&self.directory);
        }
        state
    }
}

impl State {
    /// Refused files are validated again each time, because a certificate that is not valid yet will become so.
    fn reload(&mut self, directory: &Path) {
        self.read_at = Instant::now();
        let refusal = self.replace_from(directory).err().map(|error| error.to_string());
        if let Some(error) = refusal.as_ref().filter(|_| refusal != self.refusal) {
            let directory = directory.display();
            tracing::warn!(%directory, error, "refused the new certificate files; keeping the previous ones");
        }
        self.refusal = refusal;
    }

    fn replace_from(&mut self, directory: &Path) -> Result<(), CredentialsError> {
        let files = PemFiles::read(directory)?;
        if files == self.identity.files {
            return Ok(());
        }
        let next = Identity::new(files, self.role)?;
        if let Some(host) = &self.host {
            next.check_host(host)?;
        }
        self.identity.check_successor(&next)?;
        let directory = directory.display();
        // Not refused: the new authority may have been added together with the certificate.
        if self.identity.verify_client(&next).is_err() {
            tracing::warn!(%directory, "the new certificate is from a new authority; nodes that do not trust it yet will refuse connections");
        }
        tracing::info!(%directory, "loaded new certificates");
        self.identity = next;
        Ok(())
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("directory", &self.directory).finish_non_exhaustive()
    }
}
