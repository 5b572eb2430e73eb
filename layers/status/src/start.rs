//! Starts the observer, and the tasks that report what it finds.

use std::sync::Arc;

use plinth_access::activity::Recorder;
use plinth_access::gatekeeper::Gatekeeper;
use plinth_backup::Agent;
use plinth_follow::Follower;
use plinth_service::{Context, KnownCoordinators};
use plinth_standby::StandbyAgent;

use super::coordinators::Coordinators;
use super::credentials::keep_requiring_credentials;
use super::events::EventCache;
use super::metrics::export_diagnosis;
use super::observer::Observer;
use super::readiness::Readiness;
use super::recorded_users::follow_recorded_users;
use super::releases::ReleaseCache;
use super::resource_history::ResourceRecorder;
use super::sightings::report_findings;
use super::stall::StallClock;
use super::traffic::TrafficHistory;

/// The gateway's parts in the layers that run jobs.
pub struct JobLayers {
    /// Backups and restores.
    pub backups: Arc<Agent>,
    /// A standby or its primary.
    pub standby: Arc<StandbyAgent>,
    /// Following an etcd.
    pub follower: Arc<Follower>,
}

/// Starts observing the cluster, for as long as the service lives.
pub fn start_observer(
    context: &Context,
    coordinators: KnownCoordinators,
    gatekeeper: &Arc<Gatekeeper>,
    recorder: Arc<Recorder>,
    jobs: JobLayers,
    readiness: Arc<Readiness>,
) -> Arc<Observer> {
    let JobLayers { backups, standby, follower } = jobs;
    let tokens = Arc::clone(gatekeeper);
    let observer = Arc::new(Observer {
        context: context.clone(),
        coordinators: Coordinators::new(context.peers().clone(), coordinators),
        backups,
        standby,
        follower,
        readiness,
        issuers: Box::new(move || tokens.signed_tokens().problems()),
        openness: *gatekeeper.openness(),
        releases: ReleaseCache::default(),
        stall: StallClock::default(),
        recorder,
        quotas: Arc::clone(gatekeeper.quotas()),
        resources: ResourceRecorder::new(),
        traffic: TrafficHistory::start(context.clone()),
        events: EventCache::default(),
    });

    export_diagnosis(&observer);
    report_findings(&observer);
    follow_recorded_users(&observer, gatekeeper.known_config());
    if observer.openness.has_client_ca {
        keep_requiring_credentials(&observer);
    }
    observer
}
