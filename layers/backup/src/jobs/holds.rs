//! Makes the storages keep the history that backups and long reads still need.
//!
//! | holder | its version is in | the hold ends when |
//! |---|---|---|
//! | a backup | the job's row | the job is stopped or complete |
//! | the [long reads](LongReads) of a gateway | that gateway's row below `\xff/hold/` | the gateway removes the row, or another finds that it is no longer renewed |
//!
//! Every gateway reads those rows at one version, and reports the oldest hold to every storage. A storage obeys the report
//! with the highest read version, so no gateway is in charge and none has to be replaced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::Target;
use plinth_api::space::HistoryHolder;
use plinth_api::storage::{HOLD, HoldRequest, HoldUsage};
use plinth_client::Topology;
use plinth_data::LongReads;
use plinth_service::Peers;
use plinth_types::{
    Epoch, HOLD_KEYS, Key, KeyRange, Mutation, ServiceKind, ServiceRef, Value, Version,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::backup::Backup;
use super::claim::{Config, JobKind};
use super::env::{Env, WITHIN};
use super::rows::{Rows, read_range};
use crate::Error;

/// How often a gateway checks, without any request, whether a report is due.
const TICK: Duration = Duration::from_secs(1);
/// The time limit for a storage's response, and the pause after a failure.
const RETRY: Duration = Duration::from_secs(2);
/// The time between two reports while history is held, in a small cluster.
const PERIOD: Duration = Duration::from_secs(5);
/// The least time between two reports for each storage, since all gateways report to all of them.
const PERIOD_PER_STORAGE: Duration = Duration::from_millis(200);
/// Without a hold, reports are this many times rarer. They then only make up for a gateway that has died.
const IDLE_FACTOR: u32 = 12;
/// A gateway renews its row this many times within the timeout.
const RENEWALS: u32 = 5;

/// A storage whose held history has taken more than half of its limit.
#[derive(Clone, Debug)]
pub struct FullHold {
    /// The storage with the least space left for the hold.
    pub storage: ServiceRef,
    /// The space that it has reported.
    pub usage: HoldUsage,
    /// True if a backup has the oldest hold, and false if an export or a snapshot has.
    pub is_for_backup: bool,
}

/// The holds as of a gateway's last report.
#[derive(Default)]
pub(super) struct HoldSummary {
    pub(super) holder: Option<HistoryHolder>,
    pub(super) full: Option<FullHold>,
}

/// A gateway's row, in JSON.
#[derive(Serialize, Deserialize)]
struct HoldRow {
    oldest: Version,
    /// Random, so that each renewal changes the row.
    update: u64,
    /// Release 0.5.0 does not write this.
    #[serde(default)]
    gateway: Option<ServiceRef>,
}

/// A gateway's row as it was last read.
struct SeenRow {
    value: Value,
    /// The time since which the row has had this value.
    since: Instant,
}

impl SeenRow {
    fn oldest(&self) -> Option<Version> {
        self.parse().map(|row| row.oldest)
    }

    fn parse(&self) -> Option<HoldRow> {
        serde_json::from_slice(self.value.as_bytes()).ok()
    }
}

/// The facts whose change makes a report due at once.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Trigger {
    /// Changes with the configuration, and whenever a storage starts.
    layout: (Epoch, u64),
    has_backup: bool,
}

pub(super) struct HoldReporter {
    env: Arc<Env>,
    peers: Peers,
    seen: BTreeMap<Key, SeenRow>,
    gateway: ServiceRef,
    summary: watch::Sender<HoldSummary>,
}

impl HoldReporter {
    pub(super) fn new(
        env: Arc<Env>,
        peers: Peers,
        gateway: ServiceRef,
        summary: watch::Sender<HoldSummary>,
    ) -> HoldReporter {
        HoldReporter { env, peers, seen: BTreeMap::new(), gateway, summary }
    }

    pub(super) async fn run(mut self, reads: LongReads, jobs: watch::Receiver<Option<Rows>>) {
        let mut reported = None;
        let mut reported_hold = None;
        let mut due = Instant::now();
        loop {
            sleep(self.env.runtime.until_tick(TICK)).await;
            let own_hold = reads.oldest();
            let Some(topology) = self.env.database.topology() else {
                continue;
            };

            let config = &topology.live.recorded.config;
            let backup = jobs.borrow().as_ref().and_then(|jobs| backup_hold(jobs, config));
            let layout = (topology.epoch(), topology.live.index);
            let trigger = Some(Trigger { layout, has_backup: backup.is_some() });

            // The end of a hold can wait. A stream of short listings would otherwise cause a commit at every tick.
            let holds_more = own_hold.is_some_and(|own| reported_hold.is_none_or(|old| own < old));
            if trigger == reported && !holds_more && Instant::now() < due {
                continue;
            }

            // A cluster that cannot commit must still keep the holds that it has.
            let written = self.write_rows(own_hold).await;
            let result = self.report(&topology).await;
            let pause = match written.and(result) {
                Ok(pause) => pause,
                Err(error) => {
                    // The other gateways may be unable to renew their rows, so this time must not count against them.
                    tracing::debug!(%error, "cannot update the holds on the history");
                    self.seen.values_mut().for_each(|row| row.since = Instant::now());
                    RETRY
                }
            };
            reported = trigger;
            reported_hold = own_hold;
            due = Instant::now() + pause;
        }
    }

    /// Brings this gateway's row up to date, and removes the rows that nobody renews.
    async fn write_rows(&self, own_hold: Option<Version>) -> Result<(), Error> {
        let Env { database, runtime, process, limits, .. } = &*self.env;
        let key = Key::from([HOLD_KEYS, format!("{process:016x}").as_bytes()].concat());
        let own_row = self.seen.get(&key);
        let is_old = own_row.is_some_and(|it| it.since.elapsed() >= limits.hold_timeout / RENEWALS);

        if is_old || own_row.and_then(SeenRow::oldest) != own_hold {
            let reads = vec![KeyRange::single(&key)];
            let mutation = match own_hold {
                Some(oldest) => {
                    let gateway = Some(self.gateway.clone());
                    let row = HoldRow { oldest, update: runtime.random_u64(), gateway };
                    let value = serde_json::to_vec(&row).unwrap_or_default().into();
                    Mutation::Set { key: key.clone(), value }
                }
                None => Mutation::Clear { key: key.clone() },
            };
            let version = database.read_version(WITHIN).await?;
            database.commit_raw(version, reads, vec![mutation], WITHIN).await?;
        }

        for (key, row) in &self.seen {
            if row.since.elapsed() < limits.hold_timeout {
                continue;
            }
            let version = database.read_version(WITHIN).await?;
            if database.get_raw(key, version, WITHIN).await?.as_ref() == Some(&row.value) {
                let clear = vec![Mutation::Clear { key: key.clone() }];
                database.commit_raw(version, vec![KeyRange::single(key)], clear, WITHIN).await?;
            }
        }
        Ok(())
    }

    /// Reports the oldest hold to the storages, and returns the time until the next report.
    ///
    /// The rows are read after `topology` has named the processes. A storage that has restarted, and has forgotten all reports,
    /// thus never gets one from before its start.
    async fn report(&mut self, topology: &Topology) -> Result<Duration, Error> {
        let config = &topology.live.recorded.config;
        let as_of = self.env.database.read_version(WITHIN).await?;
        let backup = backup_hold(&Rows::read_at(&self.env, as_of).await?, config);
        self.observe(read_range(&self.env, KeyRange::hold_keys(), as_of).await?);
        let oldest = self.seen.values().filter_map(SeenRow::oldest).chain(backup).min();

        let budget_bytes = config.parameters.history_hold_bytes;
        let request = HoldRequest { as_of, oldest, budget_bytes };
        let directory = topology.live.directory.iter();
        let storages = directory.filter(|it| it.service.kind() == ServiceKind::Storage);
        let (peers, request) = (&self.peers, &request);
        let calls = storages.map(|storage| async move {
            let usage = peers.call(&Target::from(&storage.pid), &HOLD, request, None, RETRY).await;
            Some((&storage.service, usage.ok()?))
        });
        let responses = join_all(calls).await;

        let full = responses.iter().flatten().filter(|(_, it)| it.held_bytes > it.limit_bytes / 2);
        let fullest = full.min_by_key(|(_, it)| it.limit_bytes.saturating_sub(it.held_bytes));
        let full = fullest.map(|&(storage, usage)| FullHold {
            storage: storage.clone(),
            usage,
            is_for_backup: oldest == backup,
        });
        let holder = if backup.is_some() && oldest == backup {
            Some(HistoryHolder { is_backup: true, gateway: None })
        } else {
            let row = self.seen.values().filter_map(SeenRow::parse).min_by_key(|row| row.oldest);
            row.map(|row| HistoryHolder { is_backup: false, gateway: row.gateway })
        };
        self.summary.send_replace(HoldSummary { holder, full });

        let spread = PERIOD_PER_STORAGE * responses.len() as u32;
        let period = PERIOD.max(spread).min(self.env.limits.hold_timeout / RENEWALS);
        Ok(match oldest {
            _ if responses.contains(&None) => RETRY.max(spread).min(period),
            Some(_) => period,
            None => period * IDLE_FACTOR,
        })
    }

    /// Records the gateways' rows. Their ages come from this process's own timer, so a wrong clock ends no hold.
    fn observe(&mut self, rows: BTreeMap<Key, Value>) {
        self.seen.retain(|key, seen| rows.get(key) == Some(&seen.value));
        for (key, value) in rows {
            self.seen.entry(key).or_insert(SeenRow { value, since: Instant::now() });
        }
    }
}

/// Returns the oldest version after which a backup has yet to upload the changes.
fn backup_hold(jobs: &Rows, config: &Config) -> Option<Version> {
    let needed = |kind| jobs.record::<Backup>(kind)?.job.needed_version(config);
    [JobKind::Continuous, JobKind::Create].into_iter().filter_map(needed).min()
}
