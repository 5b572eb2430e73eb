//! Finds the primary and its newest timeline, when the next segment is overdue.

use std::collections::BTreeMap;

use plinth_types::Key;

use super::holder::Holder;
use super::settings;
use super::state::{Phase, Reload, StandbyJob};
use crate::catalog::{self, Timeline};
use crate::format::{Object, Segment};
use crate::plan::{Among, plan_among};
use crate::{At, Error, Store, original_config, succession};

/// Remembers what the last survey has found.
#[derive(Default)]
pub(super) struct Surveyor {
    /// The number of each timeline's last segment.
    heads: BTreeMap<String, u64>,
}

impl Surveyor {
    /// Tells the primary that it has a standby. A standby that may only read the bucket still follows it.
    pub(super) async fn attach(&self, holder: &Holder<'_>, store: &Store) {
        let warning = match succession::attach(store, &holder.claim.job().await.primary).await {
            Ok(()) => None,
            Err(error) if error.needs_operator() => Some(format!(
                "the primary will not notice this standby or its promotion, and looks behind while it is idle: {error}"
            )),
            // Reading the next segment reports an outage.
            Err(_) => return,
        };
        holder.claim.edit(|job| job.warn("attached", warning)).await;
    }

    /// Returns true if a reload has begun.
    pub(super) async fn run(&mut self, holder: &Holder<'_>, store: &Store) -> Result<bool, Error> {
        let timelines = look(holder, store).await?;
        self.attach(holder, store).await;

        let job = holder.claim.job().await;
        let chosen = self.choose(&job, &timelines);
        self.heads =
            timelines.iter().filter_map(|it| Some((it.id.clone(), it.head.as_ref()?.0))).collect();
        let Some(timeline) = chosen else {
            // Without this, a wrong key would look like a primary that has no backup yet.
            let unreadable =
                timelines.iter().find_map(|it| it.broken_end.clone().filter(|it| !it.is_damage()));
            return unreadable.filter(|_| job.log.is_none()).map_or(Ok(false), Err);
        };

        if let Some(log) = job.log.filter(|it| it.timeline == timeline.id) {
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
        begin_reload(holder, store, timeline).await.map(|()| true)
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
                _ => job.state.is_none_or(|it| head.to > it.point.version),
            };
            (has_grown || is_ahead).then_some((has_grown, head.to))
        };
        let is_candidate = |it: &&Timeline| {
            it.cluster() == Some(job.primary.cluster) && !it.is_once() && it.span().is_some()
        };
        let ranked = timelines.iter().filter(is_candidate).filter_map(|it| Some((rank(it)?, it)));
        ranked.max_by_key(|(rank, _)| *rank).map(|(_, timeline)| timeline)
    }
}

/// Follows the chain of successors, and returns the timelines. Notes the versions of both for a promotion.
pub(super) async fn look(holder: &Holder<'_>, store: &Store) -> Result<Vec<Timeline>, Error> {
    let own = holder.standby.promotion.as_ref().map(|it| &it.name);
    while let Some(next) = succession::successor(store, &holder.claim.job().await.primary).await?
        && Some(&next.tenure.name) != own
    {
        tracing::info!(primary = %next.tenure.cluster, "the standby follows another primary");
        let edit = holder.claim.edit(|job| {
            job.note(next.start);
            job.primary = next.tenure;
        });
        edit.await;
    }

    let timelines = catalog::timelines(store).await?;
    let edit = holder.claim.edit(|job| {
        let cluster = Some(job.primary.cluster);
        let own = timelines.iter().filter(|it| it.cluster() == cluster);
        own.filter_map(Timeline::end).for_each(|end| job.note(end));
    });
    edit.await;
    Ok(timelines)
}

/// Plans to load the newest snapshot of a timeline, up to the first state that it restores.
async fn begin_reload(
    holder: &Holder<'_>,
    store: &Store,
    timeline: &Timeline,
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
    settings::adopt(holder, store, &original_config(store, &plan).await?).await?;

    tracing::info!(timeline = timeline.id, "the standby loads a snapshot");
    let reload =
        Reload { plan, cluster, config_segment, position: 0, cursor: Key::default(), percent: 0 };
    holder.enter(Phase::Reloading(Box::new(reload))).await
}
