//! The gateway's view of the cluster's control plane. Nothing here returns users' keys or values.

mod activity;
mod backups;
mod coordinators;
mod copies;
mod diagnosis;
mod etcd_members;
mod events;
mod foreman_contact;
mod format_level;
mod import_fence;
mod metrics;
mod observer;
mod outages;
mod readiness;
mod rejoin;
mod releases;
mod remedies;
mod sightings;
mod slow_requests;
mod traffic;
mod version_digits;
mod wording;

pub(crate) use activity::{ActivityRequest, ClusterActivity, GatewayActivity};
pub(crate) use backups::start_backups;
pub(crate) use coordinators::{ASK, CHANGE, Coordinators};
pub(crate) use etcd_members::{EtcdEndpoint, EtcdMembers, EtcdSurvey};
pub(crate) use events::read_events;
pub(crate) use foreman_contact::ForemanContact;
pub(crate) use import_fence::ImportFence;
pub(crate) use metrics::export_diagnosis;
pub(crate) use observer::Observer;
pub(crate) use readiness::Readiness;
pub(crate) use rejoin::RejoinProbe;
pub(crate) use releases::ReleaseCache;
pub(crate) use sightings::report_findings;
pub(crate) use traffic::TrafficHistory;
