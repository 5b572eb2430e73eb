//! The destinations that the cluster has backed up to or was restored from, with their settings.
//!
//! One row has them. It outlasts a stop, so that omitted settings never fall back to weaker defaults, and it tells
//! `notices` which backups must learn of revoked tokens.

use plinth_api::backup::JobError;
use plinth_system_config::Stamp;
use plinth_system_config::backup::{Continuous, Location};
use plinth_types::{BACKUP_KEYS, ClusterId, Key, KeyRange, Mutation, Value};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::backup::{Backup, Mode};
use super::claim::{Config, JobKind};
use super::env::{Env, WITHIN};
use super::rows::Rows;
use crate::Error;

/// The most destinations that are remembered. Every gateway reads the row each second.
const DESTINATIONS: usize = 32;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Destination {
    pub(super) location: Location,
    /// The last settings of a continuous backup to it, and a configuration that had them.
    continuous: Option<(Stamp, Continuous)>,
    /// The newest configuration whose users were sent to it.
    pub(super) stamp: Stamp,
    /// The [`fingerprint`] of those users, once they have arrived.
    pub(super) users: Option<u64>,
    /// Why they have not arrived, with the time of the first failure.
    pub(super) error: Option<JobError>,
}

/// The content of the row. The destination that was used last is last.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct History {
    pub(super) destinations: Vec<Destination>,
    /// The cluster from whose backup this one was restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) original: Option<ClusterId>,
}

/// Identifies the users, roles, issuers and clients' authorities of a configuration, and whether it is open.
pub(super) fn fingerprint(config: &Config) -> u64 {
    let mut json = serde_json::to_vec(&(&config.users, &config.issuers)).unwrap_or_default();

    // Fingerprints are stored, so a configuration without the later settings must keep the one that it had in release 0.3.0.
    if !config.checks_users() && !config.is_open() {
        json.extend_from_slice(b"closed");
    }
    if !config.roles.is_empty() || !config.authentication.is_automatic() {
        json.extend(
            serde_json::to_vec(&(&config.roles, config.authentication)).unwrap_or_default(),
        );
    }
    if let Some(trust) = &config.client_trust {
        json.extend(serde_json::to_vec(trust).unwrap_or_default());
    }
    digest(&SHA256, &json).as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes)
}

fn key() -> Key {
    Key::from([BACKUP_KEYS, b"job/destinations"].concat())
}

fn has_same_url(a: &Location, b: &Location) -> bool {
    a.url.trim_end_matches('/') == b.url.trim_end_matches('/')
}

/// Returns the settings of the continuous backup that is running, or that ran last.
///
/// # Errors
/// The cluster is unavailable.
pub async fn last_settings(env: &Env) -> Result<Option<Continuous>, Error> {
    Ok(History::read(env).await?.last_settings().cloned())
}

impl History {
    pub(super) fn stored(rows: &Rows) -> History {
        History::decode(rows.get(&key()))
    }

    fn decode(value: Option<&Value>) -> History {
        value.and_then(|it| serde_json::from_slice(it.as_bytes()).ok()).unwrap_or_default()
    }

    /// Adds what the configuration and the jobs' rows show, which covers the backups that earlier releases started.
    pub(super) fn completed(mut self, rows: &Rows, config: &Config) -> History {
        for kind in [JobKind::Create, JobKind::Continuous] {
            let Some(Backup { mode, location, .. }) = rows.record(kind).map(|it| it.job) else {
                continue;
            };
            if self.find(&location).is_none() {
                let destination = self.touch(&location);
                if let Mode::Continuous { since, retention_ms } = mode {
                    let settings = Continuous { since, location, retention_ms, interval_ms: None };
                    destination.continuous = Some((Stamp::default(), settings));
                }
            }
        }
        if let Some(settings) = &config.backups.continuous {
            let known = self.find(&settings.location).and_then(|it| it.continuous.as_ref());
            if known.is_none_or(|(stamp, known)| *stamp < config.stamp() && known != settings) {
                self.touch(&settings.location).continuous =
                    Some((config.stamp(), settings.clone()));
            }
        }
        self
    }

    fn find(&self, location: &Location) -> Option<&Destination> {
        self.destinations.iter().find(|it| it.location.is_same_place(location))
    }

    /// Makes a destination the one that was used last. One-off backups are forgotten before continuous ones.
    fn touch(&mut self, location: &Location) -> &mut Destination {
        let (list, location) = (&mut self.destinations, location.clone());
        let destination = match list.iter().position(|it| it.location.is_same_place(&location)) {
            Some(index) => Destination { location, ..list.remove(index) },
            None => Destination {
                location,
                continuous: None,
                stamp: Stamp::default(),
                users: None,
                error: None,
            },
        };
        if list.len() >= DESTINATIONS {
            // The last one-off backup stays, or `completed` would add it again.
            let older = &list[..DESTINATIONS / 2];
            let index = older.iter().position(|it| it.continuous.is_none()).unwrap_or(0);
            list.remove(index);
        }
        let index = list.len();
        list.push(destination);
        &mut list[index]
    }

    /// Notes a destination that has the users of `config`, or is about to get them with a backup.
    pub(super) fn add(&mut self, location: &Location, config: &Config) {
        let is_new = self.find(location).is_none();
        let destination = self.touch(location);
        if is_new {
            (destination.stamp, destination.users) = (config.stamp(), Some(fingerprint(config)));
        }
    }

    /// Notes the backup that the cluster is restored from. The stamps of `original` mean nothing in this cluster.
    pub(super) fn add_origin(&mut self, location: &Location, original: &Config) {
        self.original = Some(original.cluster_id);
        if self.find(location).is_some() {
            return;
        }
        let settings = original.backups.continuous.clone();
        let settings = settings.map(|it| Continuous { location: location.clone(), ..it });
        let destination = self.touch(location);
        destination.continuous = settings.map(|it| (Stamp::default(), it));
        destination.users = Some(fingerprint(original));
    }

    /// Returns the settings of the continuous backup that is running, or that ran last.
    pub(super) fn last_settings(&self) -> Option<&Continuous> {
        let all = self.destinations.iter().filter_map(|it| it.continuous.as_ref());
        all.max_by_key(|(stamp, _)| *stamp).map(|(_, settings)| settings)
    }

    /// Returns the retention period to keep at a destination. It is neither shorter than the cluster's last one, nor than
    /// the one under which the destination's objects were written.
    pub(super) fn retention_ms(&self, location: &Location) -> Option<u64> {
        let own = self.destinations.iter().filter(|it| has_same_url(&it.location, location));
        let own = own.filter_map(|it| it.continuous.as_ref()).map(|(_, settings)| settings);
        own.chain(self.last_settings()).map(|it| it.retention_ms).max()
    }

    /// Fills in the omitted settings of a URL that was used before. If it was used at several endpoints, they come from the
    /// given one, or else from the continuous backup's, or else from the last.
    pub(super) fn inherit(&self, given: Location) -> Location {
        let candidates = self.destinations.iter().filter(|it| has_same_url(&it.location, &given));
        let known = candidates.max_by_key(|it| {
            let is_named = given.endpoint.is_some() && given.endpoint == it.location.endpoint;
            (is_named, it.continuous.as_ref().map(|(stamp, _)| *stamp))
        });
        match known {
            Some(known) => given.inheriting(&known.location),
            None => given,
        }
    }

    /// Returns the key with which the cluster's backups are encrypted: the continuous backup's if there has been one, and
    /// otherwise the last that was used.
    pub(super) fn key_file(&self) -> Option<String> {
        match self.last_settings() {
            Some(settings) => settings.location.key_file.clone(),
            None => self.destinations.iter().rev().find_map(|it| it.location.key_file.clone()),
        }
    }

    /// Returns the current history, whether or not all of it is stored yet.
    pub(super) async fn read(env: &Env) -> Result<History, Error> {
        let rows = Rows::read(env).await?;
        Ok(History::stored(&rows).completed(&rows, &env.topology()?.live.recorded.config))
    }

    /// Stores the current history after `change`, which may be called several times.
    pub(super) async fn update(env: &Env, change: impl Fn(&mut History)) -> Result<(), Error> {
        let (database, key, deadline) = (&env.database, key(), Instant::now() + WITHIN);
        loop {
            let rows = Rows::read(env).await?;
            let version = database.read_version(WITHIN).await?;
            let stored = History::decode(database.get_raw(&key, version, WITHIN).await?.as_ref());
            let mut next = stored.clone().completed(&rows, &env.topology()?.live.recorded.config);
            change(&mut next);
            if next == stored {
                return Ok(());
            }
            let value = serde_json::to_vec(&next).unwrap_or_default().into();
            let (reads, set) =
                (vec![KeyRange::single(&key)], Mutation::Set { key: key.clone(), value });
            match database.commit_raw(version, reads, vec![set], WITHIN).await {
                Err(error) if error.is_retryable() && Instant::now() < deadline => {}
                result => return Ok(result.map(drop)?),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::users::tests::sample;

    #[test]
    fn a_bucket_of_the_same_name_at_another_endpoint_is_another_destination() {
        let config = sample();
        let on_site = config.backups.continuous.clone().unwrap().location;
        let off_site = Location { endpoint: Some("https://far".to_owned()), ..on_site.clone() };
        let mut history = History::default().completed(&Rows::default(), &config);
        history.add(&off_site, &config);
        assert_eq!(history.destinations.len(), 2);
        let bare = Location { url: on_site.url.clone(), ..Location::default() };
        assert_eq!(history.inherit(bare).endpoint, on_site.endpoint);
    }

    #[test]
    fn requiring_credentials_changes_the_fingerprint_unless_users_are_checked() {
        let mut config = sample();
        assert!(!config.users.is_empty());

        for are_checked in [true, false] {
            config.users.values_mut().for_each(|user| user.from_etcd = !are_checked);
            let [open, closed] = [0, 1].map(|value| {
                config.parameters.require_credentials = value;
                fingerprint(&config)
            });
            assert_eq!(open == closed, are_checked);
        }
    }
}
