//! Starts backups. A setting that a request omits keeps its last value, so none is weakened silently.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_api::backup::{BackupStarted, CreateBackup, RETENTION_MS, StartBackup};
use plinth_system_config::backup::{BackupChange, Location, check_interval};
use plinth_types::ConfigVersion;
use tokio::time::timeout;

use super::{Agent, refused};
use crate::catalog::{self, Timeline};
use crate::jobs::backup::{Backup, Mode};
use crate::jobs::claim::JobKind;
use crate::jobs::destinations::History;
use crate::jobs::notices::{self, Cause};
use crate::{Error, Store, lineage};

const UNENCRYPTED: &str = "this cluster requires credentials, but anyone who can read an unencrypted backup gets all its keys; \
    give --key-file (location.key_file) with a key from `openssl rand -hex 32`, or --no-encryption (no_encryption)";
/// How long a request waits for work that the gateways would otherwise do a little later.
const FOLLOW_UP: Duration = Duration::from_secs(2);

/// Who may read the cluster's keys, which decides whether its backups may be unencrypted by default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readers {
    /// A caller without credentials may read every key.
    Anyone,
    /// Some keys need credentials.
    Restricted,
}

impl Agent {
    /// Returns the location that a request names, with the settings that it had before.
    pub(super) async fn location(&self, given: Option<Location>) -> Result<Location, Error> {
        let current = self.backups()?.continuous.map(|it| it.location);
        let location = match (given, current) {
            (Some(given), current) => {
                let given = current.iter().fold(given, Location::inheriting);
                History::read(&self.env).await?.inherit(given)
            }
            (None, Some(current)) => current,
            (None, None) => {
                return Err(Error::Refused(
                    "no backup is configured; name its location".to_owned(),
                ));
            }
        };
        location.check().map(|()| location).map_err(|error| refused(&error))
    }

    /// Chooses the key for a new backup, checks that the destination can hold it, and remembers the destination. Returns
    /// its location, and the reason if a trial object could not be deleted.
    async fn prepare(
        &self,
        given: Option<Location>,
        no_encryption: bool,
        readers: Readers,
    ) -> Result<(Location, Option<Error>), Error> {
        let names_key = given.as_ref().is_some_and(|it| it.key_file.is_some());
        if names_key && no_encryption {
            return Err(Error::Settings("give either key_file or no_encryption".to_owned()));
        }
        let mut location = self.location(given).await?;
        let history = History::read(&self.env).await?;
        location.key_file = location.key_file.or(history.key_file()).filter(|_| !no_encryption);

        // The operator has made both choices below for a backup that runs, and scripts repeat its start.
        let running = self.backups()?.continuous;
        let is_new = running.is_none_or(|running| !running.location.is_same_place(&location));
        if is_new && readers == Readers::Restricted && location.key_file.is_none() && !no_encryption
        {
            return Err(Error::Settings(UNENCRYPTED.to_owned()));
        }

        let inherited = location.key_file.as_ref().filter(|_| !names_key);
        let (timelines, delete_error) = self.check_destination(&location).await.map_err(|error| match (error, inherited) {
            (Error::Settings(why), Some(path)) => Error::Settings(format!(
                "{why}. The key {path} of earlier backups is used unless you give --key-file or --no-encryption"
            )),
            (error, _) => error,
        })?;
        if is_new {
            self.check_writers(&location, &timelines, &history)?;
        }

        let topology = self.env.topology()?;
        History::update(&self.env, |it| it.add(&location, &topology.live.recorded.config)).await?;
        Ok((location, delete_error))
    }

    /// Returns the destination's timelines, and the reason if a trial object could not be deleted.
    async fn check_destination(
        &self,
        location: &Location,
    ) -> Result<(Vec<Timeline>, Option<Error>), Error> {
        let (store, delete_error) =
            Store::prepare(&self.env.runtime, &self.env.destinations, location).await?;
        let timelines = catalog::timelines(&store).await?;
        // A restore has one key, and refuses a backup whose newest timeline it may be unable to read.
        match timelines.iter().find_map(|it| it.broken_end.as_ref().filter(|it| !it.is_damage())) {
            Some(error) => Err(Error::Settings(format!(
                "{error}. To change the encryption, back up to another prefix"
            ))),
            None => Ok((timelines, delete_error)),
        }
    }

    /// Refuses a destination that has other clusters' backups, unless it also has one of this cluster or its predecessor.
    fn check_writers(
        &self,
        location: &Location,
        timelines: &[Timeline],
        history: &History,
    ) -> Result<(), Error> {
        let writers = lineage::writers(timelines);
        let Some(other) = writers.first() else { return Ok(()) };

        let origin = self.backups()?.origin;
        let predecessor = origin.and_then(|origin| lineage::predecessor(&origin, timelines));
        let related = [Some(self.cluster()?), predecessor, history.original];
        if related.iter().flatten().any(|cluster| writers.contains(cluster)) {
            return Ok(());
        }

        let url = &location.url;
        Err(Error::Refused(format!(
            "{url} has the backup of cluster {other}, from which this cluster was not restored; back up to another prefix, \
             or get that cluster's data back with `plinth init --data-dir DIR --from {url}` or `plinth up --from {url}`"
        )))
    }

    /// Checks the destination, and starts the continuous backup or changes its settings.
    ///
    /// # Errors
    /// The destination is unusable or another cluster's, the request must choose an encryption, or the change is refused.
    pub async fn start_backup(
        &self,
        request: StartBackup,
        readers: Readers,
    ) -> Result<BackupStarted, Error> {
        let StartBackup { location, retention_ms, interval_ms, no_encryption } = request;
        // The director checks this too, but only after the destination has been remembered.
        check_interval(interval_ms).map_err(|error| refused(&error))?;
        let (location, delete_error) = self.prepare(Some(location), no_encryption, readers).await?;
        let history = History::read(&self.env).await?;
        let retention_ms = retention_ms.or(history.retention_ms(&location)).unwrap_or(RETENTION_MS);
        let interval_ms = interval_ms.or(history.last_settings().and_then(|it| it.interval_ms));
        self.order(BackupChange::Start { location: location.clone(), retention_ms, interval_ms })
            .await?;
        // Store the settings before the response, since a stop may follow at once.
        let store = async {
            self.env
                .await_config(|config| {
                    config.backups.continuous.as_ref().is_some_and(|it| {
                        (&it.location, it.retention_ms, it.interval_ms)
                            == (&location, retention_ms, interval_ms)
                    })
                })
                .await;
            History::update(&self.env, |_| {}).await
        };
        let _ = timeout(FOLLOW_UP, store).await;

        let delete_error = delete_error.map(|error| error.to_string());
        Ok(BackupStarted { location, retention_ms: Some(retention_ms), delete_error })
    }

    /// Starts a one-off backup, and returns the job's id.
    ///
    /// # Errors
    /// As [`Agent::start_backup`]; also if another one-off backup is running.
    pub async fn create(&self, request: CreateBackup, readers: Readers) -> Result<String, Error> {
        let (location, _) = self.prepare(request.location, request.no_encryption, readers).await?;
        let mode = Mode::Once { id: self.env.random_id(), is_cancelled: false };
        self.submit(JobKind::Create, Backup::new(mode, location)).await
    }

    /// Waits briefly until the cluster's backups have the users of a configuration. Failures are retried later, and shown
    /// in the status.
    pub fn send_users(&self, version: ConfigVersion) -> BoxFuture<'_, ()> {
        let send = async move {
            self.env.await_config(|config| config.config_version >= version).await;
            notices::send(&self.env, Cause::Request).await
        };
        timeout(FOLLOW_UP, send).map(drop).boxed()
    }
}
