//! Tells a cluster and its successors from clusters that only share a destination.
//!
//! Several clusters write to one URL when a standby is promoted, or when a restored cluster continues its original's backup.
//! The last of them then has the data of the others. An unrelated cluster, such as an empty one with copied settings, may
//! have the newest timeline too, but restoring that one would silently lose everything. So may a rehearsal: a restored copy whose
//! original kept running.

use std::collections::BTreeSet;

use plinth_system_config::backup::Origin;
use plinth_system_config::{SystemConfig, decode_stored};
use plinth_types::{ClusterId, ServiceRef};

use crate::catalog::Timeline;
use crate::format::{Object, Segment};
use crate::{Error, Store};

/// The most that the clocks of two gateways are expected to differ.
pub(crate) const SKEW_MS: u64 = 5_000;

/// Returns the clusters that wrote these timelines.
pub(crate) fn writers<'a>(
    timelines: impl IntoIterator<Item = &'a Timeline>,
) -> BTreeSet<ClusterId> {
    timelines.into_iter().filter_map(Timeline::cluster).collect()
}

/// Returns the cluster whose state a cluster with this origin took over, unless the backup no longer shows it.
pub(crate) fn predecessor(origin: &Origin, timelines: &[Timeline]) -> Option<ClusterId> {
    match &origin.promoted {
        Some(promoted) => Some(promoted.replaced.cluster),
        None => timelines.iter().find(|timeline| timeline.id == origin.timeline)?.cluster(),
    }
}

/// Returns true if the writer of the last of the `candidates` descends from the writers of all others. `all` has every
/// timeline of the backup. Both are sorted by their ends.
pub(crate) async fn is_single(
    store: &Store,
    all: &[Timeline],
    candidates: &[&Timeline],
) -> Result<bool, Error> {
    let Some(last) = candidates.iter().rev().find_map(|timeline| timeline.cluster()) else {
        return Ok(true);
    };
    let wanted = writers(candidates.iter().copied());
    let (mut reached, mut unread) = (BTreeSet::from([last]), vec![last]);

    while let Some(cluster) = unread.pop() {
        // A cluster that was promoted several times has another predecessor in each of its timelines.
        for timeline in all.iter().rev().filter(|timeline| timeline.cluster() == Some(cluster)) {
            if reached.is_superset(&wanted) {
                return Ok(true);
            }
            if let Some(origin) = origin(store, timeline).await?
                && let Some(earlier) = predecessor(&origin, all)
                && !is_rehearsal(cluster, &origin, earlier, all)
                && reached.insert(earlier)
            {
                unread.push(earlier);
            }
        }
    }
    Ok(reached.is_superset(&wanted))
}

/// Returns true if `copy` was restored from `original`, and that cluster kept writing afterwards.
fn is_rehearsal(copy: ClusterId, origin: &Origin, original: ClusterId, all: &[Timeline]) -> bool {
    if origin.promoted.is_some() {
        return false;
    }
    let of =
        |cluster: ClusterId| all.iter().filter(move |timeline| timeline.cluster() == Some(cluster));
    let starts = of(copy).filter_map(Timeline::span).map(|(first, _)| first.unix_ms);
    let began_ms = starts.min().unwrap_or(u64::MAX);

    // Expiry moves the copy's first point. But the copy began above every version that its original could have had by then.
    of(original)
        .filter_map(Timeline::end)
        .any(|end| end.unix_ms > began_ms.saturating_add(SKEW_MS) || end.version > origin.completed)
}

/// Returns the origin in a timeline's newest configuration. One that is unreadable shows no descent.
async fn origin(store: &Store, timeline: &Timeline) -> Result<Option<Origin>, Error> {
    let Some((_, head)) = &timeline.head else { return Ok(None) };
    let stored =
        match store.load::<Segment>(&timeline.id, Object::Segment(head.config_segment)).await {
            Ok((segment, _)) => segment.config.unwrap_or_default(),
            Err(error) if error.needs_operator() => return Ok(None),
            Err(error) => return Err(error),
        };

    let config: Option<SystemConfig<ServiceRef>> = decode_stored(&stored).ok();
    Ok(config.and_then(|config| config.backups.origin))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use plinth_runtime::Runtime;
    use plinth_system_config::backup::{Location, Point, Promoted, Tenure};
    use plinth_system_config::{FORMAT_LEVEL, encode_stored};
    use plinth_types::Version;

    use super::*;
    use crate::format::Manifest;
    use crate::users::tests::sample;
    use crate::{At, Destinations, MemoryBucket, plan};

    /// How a timeline's cluster got its first state.
    #[derive(Clone, Copy)]
    enum Birth {
        Founded,
        /// From the timeline at this position.
        Restored(u64),
        /// In place of this cluster.
        Promoted(u128),
    }

    fn name(position: u64) -> String {
        format!("{position:016x}")
    }

    /// Returns a backup with a timeline of each of these clusters, one after another in time.
    async fn backup(clusters: &[(u128, Birth)]) -> Store {
        let destinations: Arc<dyn Destinations> = Arc::new(MemoryBucket::default());
        let location = Location { url: "s3://b".to_owned(), ..Location::default() };
        let store = Store::open(&Runtime::real(), &destinations, &location).await.unwrap();

        for (position, &(cluster, birth)) in (0..).zip(clusters) {
            let point = Point { version: Version(10 + position), unix_ms: 10_000 * (1 + position) };
            let origin = |timeline, promoted| {
                let (url, completed) = (location.url.clone(), point.version);
                Some(Origin { url, timeline, point, completed, promoted })
            };
            let mut config = SystemConfig { format_level: FORMAT_LEVEL, ..sample() };
            config.backups.origin = match birth {
                Birth::Founded => None,
                Birth::Restored(from) => origin(name(from), None),
                Birth::Promoted(replaced) => {
                    let replaced = Tenure { cluster: ClusterId(replaced), name: "a".to_owned() };
                    let name = "b".to_owned();
                    origin(
                        String::new(),
                        Some(Promoted { name, replaced, leases_held_until_ms: 0 }),
                    )
                }
            };

            let from = point.version.minus(1);
            let segment = Segment {
                cluster,
                once: false,
                token: 1,
                previous_token: 0,
                from,
                to: point.version,
                marks: vec![point],
                snapshot: Some(0),
                config_segment: 0,
                config: Some(encode_stored(&config).unwrap()),
                changes: Vec::new(),
            };
            store.create(&name(position), Object::Segment(0), segment).await.unwrap();
            let manifest = Manifest { from, point, runs: Vec::new(), rows: 0 };
            store.create(&name(position), Object::Manifest(0), manifest).await.unwrap();
        }
        store
    }

    #[tokio::test]
    async fn a_restore_takes_the_last_successor_without_asking() {
        use Birth::{Founded, Promoted, Restored};
        for clusters in [
            &[(1, Founded), (1, Founded)][..],
            &[(1, Founded), (2, Restored(0)), (3, Restored(1))],
            &[(1, Founded), (2, Promoted(1)), (1, Promoted(2))],
            &[(1, Founded), (2, Promoted(1)), (3, Promoted(2)), (2, Promoted(3))],
        ] {
            let planned = plan(&backup(clusters).await, None, At::Latest).await.unwrap();
            assert_eq!(planned.restore.timeline, name(clusters.len() as u64 - 1));
        }
    }

    #[tokio::test]
    async fn a_restore_never_chooses_among_unrelated_clusters() {
        use Birth::{Founded, Restored};
        for clusters in [
            &[(1, Founded), (2, Founded)][..],
            // The last one is a rehearsal, and lacks the commits of the real successor.
            &[(1, Founded), (2, Restored(0)), (3, Restored(0))],
            // The original has gone on beside its copy, whose newest timeline overlaps no other.
            &[(1, Founded), (2, Restored(0)), (1, Founded), (2, Restored(0))],
        ] {
            let store = backup(clusters).await;
            for at in [At::Latest, At::Time(20_000)] {
                let refusal = plan(&store, None, at).await.unwrap_err().to_string();
                assert!(refusal.contains("--timeline") && refusal.contains(&name(0)), "{refusal}");
            }
            let chosen = plan(&store, Some(&name(0)), At::Latest).await.unwrap();
            assert_eq!(chosen.restore.timeline, name(0));
        }
    }
}
