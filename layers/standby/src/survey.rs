//! Finds the primary and its newest timeline, when the next segment is overdue.

use std::collections::{BTreeMap, BTreeSet};

use plinth_backup::format::{Object, Segment};
use plinth_backup::jobs::Config;
use plinth_backup::{Among, At, Error, Store, Timeline, newest_of, original_config, plan_among};
use plinth_system_config::backup::Tenure;
use plinth_types::Key;

use crate::holder::Holder;
use crate::state::{Phase, Reload, StandbyJob};
use crate::succession::{Flag, Verdict, base};
use crate::{settings, succession};

/// Remembers what the last survey has found.
#[derive(Default)]
pub(crate) struct Surveyor {
    /// The number of each timeline's last segment.
    heads: BTreeMap<String, u64>,
}

impl Surveyor {
    /// Returns true if the job has entered another phase.
    pub(crate) async fn run(&mut self, holder: &Holder<'_>, store: &Store) -> Result<bool, Error> {
        let timelines = look(holder, store).await?;
        attach(holder, store).await;

        if let Some(config) = newest_config(holder, store, &timelines).await? {
            if lacks_handover(holder, &config).await {
                return holder.enter(Phase::Replaced).await.map(|()| true);
            }
            settings::adopt(holder, store, &config).await?;
        }

        let job = holder.claim.job().await;
        let stranger = stranger_warning(holder, &job, &timelines);
        holder.claim.edit(|job| job.warn(StandbyJob::STRANGER, stranger)).await;

        let chosen = self.choose(&job, &timelines);
        self.heads =
            timelines.iter().filter_map(|it| Some((it.id.clone(), it.head.as_ref()?.0))).collect();
        let Some(timeline) = chosen else {
            // Without this, a wrong key would look like a primary that has no backup yet.
            let unreadable =
                timelines.iter().find_map(|it| it.broken_end.clone().filter(|it| !it.is_damage()));
            return unreadable.filter(|_| job.log.is_none()).map_or(Ok(false), Err);
        };

        if let Some(log) = job.log.as_ref().filter(|it| it.timeline == timeline.id) {
            let error = match store.load::<Segment>(&log.timeline, Object::Segment(log.next)).await
            {
                Err(error) if error.is_damage() => error,
                // It has appeared during the survey.
                result => return result.map(|_| false),
            };
            if timeline.manifests.keys().all(|number| *number <= log.next) {
                return Err(error);
            }
        }
        let others =
            timelines.iter().filter(|it| it.id != timeline.id && is_candidate(&job.primary, it));
        let passed = others.map(|it| it.id.clone()).collect();
        begin_reload(holder, store, timeline, passed).await.map(|()| true)
    }

    /// Returns the primary's timeline that goes beyond the standby's state, if there is one.
    ///
    /// Clocks can be wrong, and a primary that was rolled back has lower versions than before. So a timeline that has grown
    /// since the last survey comes first.
    fn choose<'t>(&self, job: &StandbyJob, timelines: &'t [Timeline]) -> Option<&'t Timeline> {
        let rank = |timeline: &Timeline| {
            let (number, head) = timeline.head.as_ref()?;
            let has_grown = self.heads.get(&timeline.id).is_some_and(|last| last < number);
            let is_ahead = match &job.log {
                Some(log) if log.timeline == timeline.id => {
                    return (*number >= log.next).then_some((has_grown, head.to));
                }
                _ => {
                    !job.passed.contains(&timeline.id)
                        && job.state.is_none_or(|it| head.to > it.point.version)
                }
            };
            (has_grown || is_ahead).then_some((has_grown, head.to))
        };
        let ranked = timelines
            .iter()
            .filter(|it| is_candidate(&job.primary, it))
            .filter_map(|it| Some((rank(it)?, it)));
        ranked.max_by_key(|(rank, _)| *rank).map(|(_, timeline)| timeline)
    }
}

/// Tells the primary that it has a standby. A standby that may only read the bucket still follows it.
pub(crate) async fn attach(holder: &Holder<'_>, store: &Store) {
    let warning = match Flag::Attached.raise(store, &holder.claim.job().await.primary).await {
        Ok(()) => None,
        Err(error) if error.needs_operator() => Some(format!(
            "the primary will not notice this standby or its promotion, and looks behind while it is idle: {error}"
        )),
        // Reading the next segment reports an outage.
        Err(_) => return,
    };
    holder.claim.edit(|job| job.warn(StandbyJob::ATTACHED, warning)).await;
}

/// Returns a warning if a cluster outside the succession has gone beyond the primary, as a restored one does.
fn stranger_warning(
    holder: &Holder<'_>,
    job: &StandbyJob,
    timelines: &[Timeline],
) -> Option<String> {
    let others = timelines
        .iter()
        .filter(|it| it.cluster() != Some(holder.config.cluster_id) && !it.is_once());
    let (version, cluster) =
        others.filter_map(|it| Some((it.end()?.version, it.cluster()?))).max()?;
    if cluster == job.primary.cluster || version <= job.state?.point.version {
        return None;
    }
    Some(format!(
        "cluster {cluster} also backs up to this URL, but this standby does not follow it, and a promotion does not stop it; \
         if it was restored in the primary's place, run `plinth backup detach --old-primary` there"
    ))
}

fn is_candidate(primary: &Tenure, timeline: &Timeline) -> bool {
    timeline.cluster() == Some(primary.cluster) && !timeline.is_once() && timeline.span().is_some()
}

/// Returns the primary's configuration if the bucket has a newer one than the standby has taken. That may be in a timeline
/// whose first snapshot is not complete, or in a notice of a primary whose backup is off.
pub(crate) async fn newest_config(
    holder: &Holder<'_>,
    store: &Store,
    timelines: &[Timeline],
) -> Result<Option<Config>, Error> {
    let job = holder.claim.job().await;
    let own = timelines.iter().filter(|it| it.cluster() == Some(job.primary.cluster));
    let (passed, current): (Vec<&Timeline>, Vec<&Timeline>) =
        own.partition(|it| job.passed.contains(&it.id));
    let version = |timeline: &&Timeline| timeline.end().map(|end| end.version);

    // The last notice of a primary that was rolled back may be from before that.
    let last = current.into_iter().max_by_key(version);
    let is_rolled_back = passed.iter().map(version).max() > Some(last.as_ref().and_then(version));
    let config = newest_of(store, job.primary.cluster, last, !is_rolled_back).await?;

    // A successor that has not opened yet may have left configurations of an earlier tenure.
    Ok(config.filter(|it| it.tenure() == base(&job.primary) && Some(it.stamp()) > job.adopted))
}

/// Returns true if this former primary has commits that the primary with this configuration was promoted without.
async fn lacks_handover(holder: &Holder<'_>, primary: &Config) -> bool {
    let promoted_with = primary.backups.origin.as_ref().map(|it| it.point.version);
    if !holder.standby.discards && promoted_with < holder.claim.job().await.handed_over {
        return true;
    }
    holder.claim.edit(|job| job.handed_over = None).await;
    false
}

/// Follows the chain of successors, and returns the timelines. Notes the versions of both for a promotion.
pub(crate) async fn look(holder: &Holder<'_>, store: &Store) -> Result<Vec<Timeline>, Error> {
    let own = holder.standby.promotion.as_ref().map(|it| &it.name);
    let primary = holder.claim.job().await.primary;
    for next in succession::chain(store, &primary).await? {
        if Some(&next.tenure.name) == own {
            break;
        }

        // A planned claim that was cancelled, or that this standby has forced since, has never become a primary.
        let is_own = own.is_some() && next.tenure.cluster == holder.config.cluster_id;
        let is_void = is_own
            || !next.is_forced
                && succession::verdict(store, &next.tenure).await? == Some(Verdict::Cancelled);
        if is_void {
            holder.claim.edit(|job| job.note(next.start)).await;
        } else {
            tracing::info!(primary = %next.tenure.cluster, "the standby follows another primary");
            holder.claim.edit(|job| job.succeed(next)).await;
        }
    }

    // Clients may have seen the versions of any cluster here, such as one that was restored in the primary's place.
    let timelines = plinth_backup::timelines(store).await?;
    let ends = timelines.iter().filter_map(Timeline::end);
    let furthest = ends.max_by_key(|end| end.version).unwrap_or_default();
    holder.claim.edit(|job| job.note(furthest)).await;
    Ok(timelines)
}

/// Plans to load the newest snapshot of a timeline, up to the first state that it restores.
async fn begin_reload(
    holder: &Holder<'_>,
    store: &Store,
    timeline: &Timeline,
    passed: BTreeSet<String>,
) -> Result<(), Error> {
    let (Some((_, head)), Some(manifest), Some(cluster)) =
        (&timeline.head, timeline.manifests.values().next_back(), timeline.cluster())
    else {
        return Err(Error::Refused("the backup has no complete snapshot yet".to_owned()));
    };
    let at = At::Version(manifest.point.version);
    let mut plan = plan_among(store, Among::Timeline(&timeline.id), at).await?.restore;

    // The users come first, so that a promotion during the reload revives no revoked token.
    let config_segment = head.config_segment;
    plan.config_object = Object::Segment(config_segment).name(&timeline.id);
    let config = original_config(store, &plan).await?;
    let job = holder.claim.job().await;
    let is_rolled_back = job.state.is_some_and(|it| head.to < it.point.version);
    if is_rolled_back || Some(config.stamp()) > job.adopted {
        settings::adopt(holder, store, &config).await?;
    }
    holder.claim.edit(|job| job.passed = passed).await;

    tracing::info!(timeline = timeline.id, "the standby loads a snapshot");
    let reload =
        Reload { plan, cluster, config_segment, position: 0, cursor: Key::default(), percent: 0 };
    holder.enter(Phase::Reloading(Box::new(reload))).await
}
