//! Decides which users a restored cluster gets, so that a revoked token stays revoked.
//!
//! Timelines have the users only as of their last upload. A cluster therefore also writes a *notice* with its configuration
//! to `users/CLUSTER/STAMP` of its earlier backups whenever its users change. A restore takes the users from the newest
//! configuration of the original cluster, in a timeline or a notice.
//!
//! A cluster that was restored from the original may have replaced it, and revoked more. Such a *successor* can only take
//! access away: it may as well be a rehearsal, whose new users must not get into the real cluster.

use std::collections::BTreeMap;
use std::fmt::Display;

use bytes::Bytes;
use plinth_system_config::backup::Restore;
use plinth_system_config::{Authentication, Issuer, Stamp, SystemConfig, User, encode_stored};
use plinth_types::{ClusterId, ServiceRef, UserName};

use crate::catalog::{self, Timeline};
use crate::envelope::{self, OpenError};
use crate::format::{Object, Segment, is_timeline};
use crate::plan::decode_config;
use crate::{Error, Store, old_data, original_config};

const FOLDER: &str = "users/";
/// A copy of a cluster is a rehearsal if the original was still running this long after the copy's last sign of life.
const OUTLIVED_MS: u64 = 600_000;

type Config = SystemConfig<ServiceRef>;

/// The newest configuration that a backup has of one cluster.
struct Newest {
    config: Config,
    /// When the cluster last wrote to the backup.
    alive_ms: u64,
}

/// Writes a notice, and deletes the cluster's earlier ones. Does nothing if the backup has been deleted.
pub(crate) async fn write_notice(store: &Store, config: &Config) -> Result<(), Error> {
    if !has_backup(store).await? {
        return Ok(());
    }
    let Stamp { epoch, config_version } = config.stamp();
    let folder = format!("{FOLDER}{:032x}/", config.cluster_id.0);
    let name = format!("{folder}{:020}-{:020}", epoch.0, config_version.0);
    let (unix_ms, salt) = (store.runtime.unix_ms(), store.runtime.random_u128().to_be_bytes());
    let sealed = (encode_stored(config).ok())
        .and_then(|stored| postcard::to_vec(&(unix_ms, stored)).ok())
        .and_then(|content| envelope::seal(&name, &content, store.key.as_ref(), salt))
        .ok_or_else(|| Error::Refused(format!("cannot encode {name}")))?;
    store.bucket.create(name.clone(), sealed).await?;
    let listed = store.bucket.list_after(folder, None, usize::MAX).await?;
    let earlier = listed.into_iter().map(|(name, _)| name).filter(|it| *it < name).collect();
    // A bucket may forbid deletion. Only the newest notice is read.
    let _ = store.bucket.delete(earlier).await;
    Ok(())
}

/// Returns true if the destination has a segment. Fails if the key does not open it, as after the key file was replaced:
/// whoever can restore the backup could not read a notice.
async fn has_backup(store: &Store) -> Result<bool, Error> {
    let mut has_segments = false;
    for id in store.bucket.folders(String::new()).await?.iter().filter(|id| is_timeline(id)) {
        for (name, _) in store.bucket.list_after(format!("{id}/log/"), None, 3).await? {
            let Some((_, object)) = Object::parse(&name) else { continue };
            has_segments = true;
            match store.load::<Segment>(id, object).await {
                Err(error) if error.is_damage() => {}
                result => return result.map(|_| true),
            }
        }
    }
    let why = || Error::Unavailable("its oldest segments are damaged or expiring".to_owned());
    if has_segments { Err(why()) } else { Ok(false) }
}

/// Returns why a restore could not read the newest notices.
pub(crate) async fn notice_problems(store: &Store) -> Result<Vec<Error>, Error> {
    let mut problems = Vec::new();
    for name in last_notices(store).await?.into_values() {
        // A notice that has just been replaced is no problem, and an outage shows in the other reads.
        problems.extend(read_notice(store, &name).await.err().filter(Error::needs_operator));
    }
    Ok(problems)
}

/// Returns the newest configuration of the cluster that a restore is from, without the access that its successors revoked.
///
/// # Errors
/// The bucket fails, or an object that may have a revocation is unreadable.
pub async fn restored_config(store: &Store, restore: &Restore) -> Result<Config, Error> {
    let planned = original_config(store, restore).await?;
    let (own, timelines) = (planned.cluster_id, catalog::timelines(store).await?);
    let mut clusters = BTreeMap::from([(own, Newest { config: planned, alive_ms: 0 })]);
    let mut add = |found: Newest| match clusters.get_mut(&found.config.cluster_id) {
        Some(known) => {
            known.alive_ms = known.alive_ms.max(found.alive_ms);
            if found.config.stamp() > known.config.stamp() {
                known.config = found.config;
            }
        }
        None => drop(clusters.insert(found.config.cluster_id, found)),
    };
    for timeline in last_timelines(&timelines) {
        match read_timeline(store, timeline).await {
            // Damage to another cluster's backup must not prevent a restore. A successor's revocations are in notices too.
            Err(error) if error.needs_operator() && timeline.cluster() != Some(own) => {}
            found => add(found?),
        }
    }
    for (cluster, name) in last_notices(store).await? {
        match read_notice(store, &name).await {
            // A successor has the backup's key, so this cluster is none.
            Err(Error::Settings(_) | Error::NeedsKey(_)) if cluster != own => {}
            notice => add(notice?),
        }
    }
    let writers = timelines.iter().filter_map(|it| Some((it.id.as_str(), it.cluster()?))).collect();
    let mut config = clusters[&own].config.clone();
    for successor in successors(own, &clusters, &writers) {
        restrict(&mut config.users, &successor.users);
        restrict_roles(&mut config, successor);
        restrict_issuers(&mut config.issuers, &successor.issuers);
        restrict_client_trust(&mut config, successor);
        config.parameters.require_credentials |= successor.parameters.require_credentials;
    }
    Ok(config)
}

/// Returns the newer of a cluster's configurations in a timeline and, if it `has_notices`, in its last notice. Objects that
/// cannot be used are left out.
///
/// # Errors
/// The bucket fails.
pub async fn newest_of(
    store: &Store,
    cluster: ClusterId,
    timeline: Option<&Timeline>,
    has_notices: bool,
) -> Result<Option<Config>, Error> {
    let mut found = Vec::new();
    if let Some(timeline) = timeline {
        found.push(read_timeline(store, timeline).await);
    }
    if has_notices && let Some(name) = last_notices(store).await?.remove(&cluster) {
        found.push(read_notice(store, &name).await);
    }

    found.retain(|it| !it.as_ref().is_err_and(Error::needs_operator));
    let found: Vec<Newest> = found.into_iter().collect::<Result<_, _>>()?;
    Ok(found.into_iter().map(|it| it.config).max_by_key(Config::stamp))
}

/// Returns the last timeline of each cluster. Versions order them, since clocks can be wrong.
fn last_timelines(timelines: &[Timeline]) -> Vec<&Timeline> {
    let mut sorted: Vec<&Timeline> = timelines.iter().collect();
    sorted.sort_by_key(|it| it.end().map(|end| end.version));
    let last: BTreeMap<ClusterId, &Timeline> =
        sorted.into_iter().filter_map(|it| Some((it.cluster()?, it))).collect();
    last.into_values().collect()
}

async fn read_timeline(store: &Store, timeline: &Timeline) -> Result<Newest, Error> {
    let object = Object::Segment(timeline.head.as_ref().map_or(0, |(_, it)| it.config_segment));
    let (segment, _) = store.load::<Segment>(&timeline.id, object).await?;
    let config = decode_config(&object.name(&timeline.id), &segment.config.unwrap_or_default())?;
    Ok(Newest { config, alive_ms: timeline.end().map_or(0, |end| end.unix_ms) })
}

/// Returns the name of each cluster's newest notice.
async fn last_notices(store: &Store) -> Result<BTreeMap<ClusterId, String>, Error> {
    let listed = store.bucket.list_after(FOLDER.to_owned(), None, usize::MAX).await?;
    let parse = |(name, _): (String, u64)| {
        let (cluster, stamp) = name.strip_prefix(FOLDER)?.split_once('/')?;
        let id = u128::from_str_radix(cluster, 16).ok()?;
        (cluster.len() == 32 && stamp.len() == 41).then_some((ClusterId(id), name))
    };
    Ok(listed.into_iter().filter_map(parse).collect())
}

async fn read_notice(store: &Store, name: &str) -> Result<Newest, Error> {
    let object = format!("{}/{name}", store.location.url.trim_end_matches('/'));
    let sealed = store.bucket.get(name.to_owned()).await?;
    let sealed = sealed.ok_or_else(|| Error::Unavailable(format!("{object} was just replaced")))?;
    let opened = envelope::open(name, &sealed, store.key.as_ref()).and_then(|content| {
        postcard::from_bytes::<(u64, Bytes)>(&content).map_err(|_| OpenError::Malformed)
    });
    let remedy = |why: &dyn Display| {
        format!(
            "{why}. Without this object, a restore gives earlier users, who may have been revoked; delete it to accept that"
        )
    };
    let (alive_ms, stored) = opened.map_err(|error| match error {
        OpenError::Checksum | OpenError::Malformed => {
            Error::Damaged { object: object.clone(), detail: remedy(&error) }
        }
        OpenError::Newer(_) => Error::Refused(format!("cannot read {object}: {}", remedy(&error))),
        OpenError::NeedsKey => Error::NeedsKey(format!("cannot read {object}: {}", remedy(&error))),
        _ => Error::Settings(format!("cannot read {object}: {}", remedy(&error))),
    })?;
    let config = decode_config(&object, &stored).map_err(|error| Error::Refused(remedy(&error)))?;
    Ok(Newest { config, alive_ms })
}

/// Returns the configurations of the clusters that descend from `own`, unless it has outlived them. `writers` has the
/// cluster of each timeline.
fn successors<'a>(
    own: ClusterId,
    clusters: &'a BTreeMap<ClusterId, Newest>,
    writers: &BTreeMap<&str, ClusterId>,
) -> Vec<&'a Config> {
    let parent = |id: &ClusterId| {
        let origin = clusters.get(id)?.config.backups.origin.as_ref()?;
        writers.get(origin.timeline.as_str()).copied()
    };
    // Two clusters that take turns as the primary descend from each other. The one that was promoted last is the successor.
    let began = |id: &ClusterId| Some(clusters[id].config.backups.origin.as_ref()?.completed);
    let is_promoted = clusters[&own].config.backups.promoted().is_some();
    let is_successor = |(id, newest): &(&ClusterId, &Newest)| {
        let mut ancestors = std::iter::successors(parent(id), parent).take(clusters.len());
        ancestors.any(|it| it == own)
            && (!is_promoted || began(id) > began(&own))
            && newest.alive_ms.saturating_add(OUTLIVED_MS) > clusters[&own].alive_ms
    };
    clusters.iter().filter(is_successor).map(|(_, newest)| &newest.config).collect()
}

/// Leaves users only the tokens, passwords, grants and roles that they still have in `later`. No name is removed, because a
/// cluster without users may serve anonymous callers.
fn restrict(users: &mut BTreeMap<UserName, User>, later: &BTreeMap<UserName, User>) {
    for (name, user) in users {
        let later = later.get(name).cloned().unwrap_or_default();
        user.tokens.retain(|token| later.tokens.contains(token));
        user.grants.retain(|grant| later.grants.contains(grant));
        user.roles.retain(|role| later.roles.contains(role));
        user.password.take_if(|hash| later.password.as_ref() != Some(&*hash));
        user.expires_unix_ms = user.expires_unix_ms.into_iter().chain(later.expires_unix_ms).min();
    }
}

/// Leaves roles only the grants that they still have in `later`, and checks the users if `later` does.
fn restrict_roles(config: &mut Config, later: &Config) {
    for (name, role) in &mut config.roles {
        let later = later.roles.get(name);
        role.grants.retain(|grant| later.is_some_and(|it| it.grants.contains(grant)));
    }

    if !config.users.is_empty() && !config.checks_users() && later.checks_users() {
        config.authentication = Authentication::On;
    }
}

/// Removes the authorities of clients that `later` no longer trusts, and adds the certificates that it has revoked.
fn restrict_client_trust(config: &mut Config, later: &Config) {
    let has_level = old_data::can_hold_client_trust(config);
    match (&mut config.client_trust, &later.client_trust) {
        (Some(trust), Some(later)) => {
            trust.authorities.retain(|authority| later.authorities.contains(authority));
            trust.revoked.extend(later.revoked.iter().cloned());
        }
        (Some(trust), None) => trust.authorities.clear(),
        (trust @ None, Some(later)) if has_level => *trust = Some(later.clone()),
        (None, _) => {}
    }
}

/// Removes the issuers that `later` has removed or changed, since a change may have withdrawn a key or a subject.
fn restrict_issuers(issuers: &mut BTreeMap<String, Issuer>, later: &BTreeMap<String, Issuer>) {
    issuers.retain(|name, issuer| later.get(name) == Some(issuer));
}

#[cfg(test)]
pub(crate) mod tests {
    use plinth_system_config::backup::Promoted;
    use plinth_system_config::decode_stored;
    use plinth_types::Version;

    use super::*;

    /// Returns a configuration with users, an issuer and backup settings.
    pub(crate) fn sample() -> Config {
        let stored =
            include_bytes!("../../../libs/system-config/tests/golden/config-level-11.json");
        let mut config: Config = decode_stored(stored).unwrap();
        config.backups.fence = None;
        config
    }

    #[test]
    fn only_descendants_that_were_not_outlived_are_successors() {
        let cluster = |id: u128, origin: &str, alive_ms: u64| {
            let mut config = Config { cluster_id: ClusterId(id), ..sample() };
            config.backups.origin.as_mut().unwrap().timeline = origin.to_owned();
            (config.cluster_id, Newest { config, alive_ms })
        };
        let now = 10 * OUTLIVED_MS;
        let clusters = BTreeMap::from([
            cluster(1, "elsewhere", now),
            cluster(2, "of 1", now - OUTLIVED_MS / 2),
            cluster(3, "of 2", now + 1),
            cluster(4, "of 1", now - 2 * OUTLIVED_MS),
            cluster(5, "elsewhere", now + 1),
        ]);
        let writers = BTreeMap::from([("of 1", ClusterId(1)), ("of 2", ClusterId(2))]);
        let found = successors(ClusterId(1), &clusters, &writers);
        assert_eq!(found.iter().map(|it| it.cluster_id.0).collect::<Vec<_>>(), [2, 3]);
    }

    #[test]
    fn of_two_clusters_that_take_turns_only_the_later_one_is_a_successor() {
        let cluster = |id: u128, origin: &str| {
            let mut config = Config { cluster_id: ClusterId(id), ..sample() };
            let promoted = Promoted {
                name: String::new(),
                replaced: config.tenure(),
                leases_held_until_ms: 0,
            };
            let last = config.backups.origin.as_mut().unwrap();
            (last.timeline, last.completed, last.promoted) =
                (origin.to_owned(), Version(id as u64), Some(promoted));
            (config.cluster_id, Newest { config, alive_ms: 0 })
        };
        let clusters = BTreeMap::from([cluster(1, "of 2"), cluster(2, "of 1")]);
        let writers = BTreeMap::from([("of 1", ClusterId(1)), ("of 2", ClusterId(2))]);
        let counts = [1, 2].map(|own| successors(ClusterId(own), &clusters, &writers).len());
        assert_eq!(counts, [1, 0]);
    }

    #[test]
    fn a_successor_can_take_roles_and_passwords_away_but_not_open_the_cluster() {
        let stored =
            include_bytes!("../../../libs/system-config/tests/golden/config-level-19.json");
        let protected: Config = decode_stored(stored).unwrap();
        let open = Config { authentication: Authentication::Off, ..protected.clone() };
        let restricted = |config: &Config, later: &Config| {
            let mut config = config.clone();
            restrict(&mut config.users, &later.users);
            restrict_roles(&mut config, later);
            config
        };
        assert_eq!(restricted(&protected, &open), protected);
        assert_eq!(restricted(&open, &protected), protected);

        let config = restricted(&protected, &sample());
        assert!(config.users.values().all(|it| it.password.is_none() && it.roles.is_empty()));
        assert!(config.roles["tenant"].grants.is_empty());
    }

    #[test]
    fn a_successor_without_users_closes_the_cluster() {
        let mut users = sample().users;
        restrict(&mut users, &BTreeMap::new());
        assert!(!users.is_empty());
        assert!(users.values().all(|it| it.tokens.is_empty() && it.grants.is_empty()));
    }
}
