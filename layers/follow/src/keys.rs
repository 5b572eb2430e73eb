//! Copies etcd's keys, with their revisions.
//!
//! One watch delivers every change. While the cluster loads, pages of keys alternate with its
//! events, and each page is read at the revision that the events have reached. A load therefore
//! needs no old revision, however long it takes, and etcd may compact meanwhile.
//!
//! A page is written as its difference from the cluster's rows. The same steps thus repair a copy
//! whose watch etcd has compacted, or whose etcd was restored from a snapshot.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use plinth_api::import::{BATCH_LIMIT, EtcdChanges};
use plinth_backup::Error;
use plinth_backup::jobs::WITHIN;
use plinth_client::{LeaseId, RawCommit};
use plinth_etcd::{
    Event, EventType, KeyValue, RangeRequest, RangeResponse, Status, WatchAction,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use plinth_grpc::{Connection, Responses};
use plinth_import::stored_row;
use plinth_types::{KEY_LIMIT, Key, KeyRange, Mutation, Row};
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, sleep_until};

use crate::client::{Client, RANGE, WINDOW_BYTES, has_status, unusable};
use crate::continuity::{Fingerprint, continues};
use crate::holder::Holder;
use crate::pages::{FIRST_PAGE_KEYS, next_page_keys};
use crate::state::{FollowJob, Load, from_json, own_key, own_rows, set_json};
use crate::translate::{check_fits, imported_key, version};

/// The size of a commit, and of the events that are applied together.
const COMMIT_BYTES: usize = 1 << 20;
/// The pause before a page whose revision was compacted is requested again.
const PAGE_RETRY: Duration = Duration::from_millis(200);
/// The interval at which the summary of changes is stored. The next holder replays the rest.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(5);

/// Stands for etcd's oldest revision if no revision of the copy can be trusted.
const ALL_COMPACTED: i64 = i64::MAX;

/// In etcd's ranges, a zero byte stands for the first key, and for the absence of an end.
const UNBOUNDED: Bytes = Bytes::from_static(b"\0");

/// Opens a watch of all keys.
pub(crate) async fn watch_from(
    etcd: &Client,
    connection: &Connection,
    start_revision: i64,
) -> Result<Responses, Error> {
    let (key, range_end) = (UNBOUNDED, UNBOUNDED);
    let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    let request = WatchRequest { request: Some(WatchAction::Create(create)) };
    etcd.open_on(connection, "/etcdserverpb.Watch/Watch", &request, false).await.map_err(unusable)
}

/// Keeps the keys current until etcd or the cluster fails.
pub(crate) async fn follow(holder: &Holder<'_>) -> Result<Infallible, Error> {
    let mut compacted = 0;
    loop {
        let connection = holder.etcd.connect(WINDOW_BYTES).await.map_err(unusable)?;
        let latest = holder.etcd.probe(&connection).await.map_err(unusable)?.revision;
        let loss_floor = holder.env.topology()?.live.recorded.config.versions.loss_floor;

        // An etcd that was restored from a snapshot has gone back.
        let job = holder.claim.job().await;
        let can_continue = (compacted.max(1)..=latest).contains(&job.revision);
        if !can_continue || job.loss_floor != loss_floor {
            let mut commit = RawCommit::default();
            commit.mutations.push(Mutation::ClearRange(own_rows("unfit/")));
            commit.mutations.push(Mutation::Clear { key: own_key("changes") });
            let restart = |job: &mut FollowJob| {
                (job.revision, job.is_partial, job.newest_event) = (latest, false, None);
                (job.load, job.loss_floor) = (Some(Load::default()), loss_floor);
            };
            holder.commit(commit, restart).await?;
            restart_summary(holder, latest);
        } else if compacted > 0 {
            restart_summary(holder, job.revision);
        }

        compacted = tokio::select! {
            biased;
            result = until_compacted(holder, &connection) => result?,
            error = holder.etcd.until_silent(&connection) => return Err(unusable(error)),
        };
    }
}

fn restart_summary(holder: &Holder<'_>, revision: i64) {
    *holder.changes.lock() = EtcdChanges::at(Key::default(), version(revision));
    holder.applied.send_replace(revision);
}

/// Applies events and loads pages. Returns etcd's oldest revision if the watch needs an earlier one.
async fn until_compacted(holder: &Holder<'_>, connection: &Connection) -> Result<i64, Error> {
    // Some releases of etcd omit the deletions at the compacted revision, so the watch begins with
    // a revision that is applied already.
    let start = *holder.applied.borrow();
    let mut watch = watch_from(holder.etcd, connection, start).await?;
    let (mut next_page, mut next_summary) = (Instant::now(), Instant::now());
    let mut page_keys = FIRST_PAGE_KEYS;
    let mut is_loading = holder.claim.job().await.load.is_some();

    loop {
        let first = tokio::select! {
            biased;
            () = sleep_until(next_page), if is_loading => None,
            response = watch.next::<WatchResponse>() => Some(response),
        };
        let Some(first) = first else {
            let pause = load_page(holder, &mut page_keys).await?;
            next_page = Instant::now() + pause;
            is_loading = holder.claim.job().await.load.is_some();
            continue;
        };

        // A response has only whole revisions.
        let (mut events, mut bytes, mut next) = (Vec::new(), 0, Some(first));
        while let Some(response) = next.take() {
            let response = response.map_err(unusable)?;
            if response.compact_revision > 0 {
                return Ok(response.compact_revision);
            }
            if response.canceled {
                let reason = response.cancel_reason;
                return Err(Error::Unavailable(format!("etcd has ended the watch: {reason}")));
            }

            bytes += response.encoded_len();
            events.extend(response.events);
            if bytes < COMMIT_BYTES {
                next = watch.next::<WatchResponse>().now_or_never();
            }
        }

        let (known, applied) = (holder.claim.job().await.newest_event, *holder.applied.borrow());
        if !continues(&events, applied, known) {
            tracing::warn!(applied, "etcd's history differs from the copy, which is loaded again");
            return Ok(ALL_COMPACTED);
        }
        let newest = known.max(events.last().map(Fingerprint::of));
        holder.claim.edit(|job| job.newest_event = newest).await;
        apply(holder, events, &mut next_summary).await?;
    }
}

/// Commits events of whole revisions. Those that the keys have already only extend the summary.
async fn apply(
    holder: &Holder<'_>,
    events: Vec<Event>,
    next_summary: &mut Instant,
) -> Result<(), Error> {
    let (job, summarized) = (holder.claim.job().await, *holder.applied.borrow());
    let (mut changes, mut last) = (Vec::new(), summarized);
    for event in events {
        let is_deletion = event.kind() == EventType::Delete;
        let Some(pair) = event.kv.filter(|pair| pair.mod_revision > summarized) else { continue };
        last = pair.mod_revision;
        holder.changes.lock().add(&Key(pair.key.clone()), version(last), is_deletion);
        if last > job.revision {
            changes.push((pair, is_deletion));
        }
    }

    let mut leases = stored_leases(holder, &changes).await?;
    let (mut batch, mut previous) = (Batch::new(&job), job.revision);
    for (pair, is_deletion) in changes {
        let (key, revision) = (Key(pair.key.clone()), pair.mod_revision);
        if batch.is_full() {
            let is_partial = revision == previous;
            let reached = (revision - 1, is_partial);
            batch.commit(holder, |job| (job.revision, job.is_partial) = reached).await?;
        }
        previous = revision;

        // etcd itself deletes the keys of a lease that has ended.
        let old_lease = leases.remove(&key);
        if !is_deletion || (old_lease.is_none() && job.load.is_none()) {
            holder.writers.lock().observe(revision, &key, Instant::now());
        }

        if is_deletion {
            batch.delete(&key, old_lease);
        } else if let Some(lease) = batch.write(pair, old_lease) {
            leases.insert(key, lease);
        }
    }

    if last > job.revision {
        if *next_summary <= Instant::now() {
            *next_summary = Instant::now() + SUMMARY_INTERVAL;
            batch.rows.mutations.push(set_json(own_key("changes"), &*holder.changes.lock()));
        }
        batch.commit(holder, |job| (job.revision, job.is_partial) = (last, false)).await?;
    }
    holder.applied.send_replace(last);
    Ok(())
}

/// Returns the leases that the changed keys have in the cluster.
async fn stored_leases(
    holder: &Holder<'_>,
    changes: &[(KeyValue, bool)],
) -> Result<BTreeMap<Key, LeaseId>, Error> {
    let database = &holder.env.database;
    let mut keys: Vec<Key> = changes.iter().map(|(pair, _)| Key(pair.key.clone())).collect();
    keys.retain(can_exist);

    let mut leases = BTreeMap::new();
    for keys in keys.chunks(BATCH_LIMIT) {
        let version = database.read_version(WITHIN).await?;
        for (key, row) in keys.iter().zip(database.rows_at(keys, version, 0, WITHIN).await?) {
            leases.extend(row.and_then(|row| row.lease).map(|lease| (key.clone(), lease)));
        }
    }
    Ok(leases)
}

fn can_exist(key: &Key) -> bool {
    !key.is_system() && key.0.len() <= KEY_LIMIT
}

/// Makes the next keys equal to etcd's. Returns the pause before the following page, which is as
/// long as etcd has worked for this one.
async fn load_page(holder: &Holder<'_>, limit: &mut usize) -> Result<Duration, Error> {
    let job = holder.claim.job().await;
    let Some(load) = job.load.clone() else { return Ok(Duration::ZERO) };

    // The rest of a partial revision is about to be applied, and must find the keys as it left them.
    if job.is_partial {
        return Ok(PAGE_RETRY);
    }
    let request = RangeRequest {
        key: load.from.0.clone().max(UNBOUNDED),
        range_end: UNBOUNDED,
        limit: *limit as i64,
        revision: job.revision,
        ..RangeRequest::default()
    };
    let began = Instant::now();
    let page: RangeResponse = match holder.etcd.call(RANGE, &request).await {
        Err(error) if has_status(&error, &Status::COMPACTED) => return Ok(PAGE_RETRY),
        page => page.map_err(unusable)?,
    };
    let pause = began.elapsed().max(Duration::from_millis(1));
    *limit = next_page_keys(&page);

    let last = page.kvs.last().filter(|_| page.more);
    let end = last.map(|pair| Key::from([&pair.key[..], b"\0"].concat()));
    let (loaded, remaining) = (page.kvs.len() as u64, page.count.unsigned_abs());
    let mut batch = Batch::new(&job);
    let range = KeyRange { from: load.from, to: end.clone() };
    write_difference(holder, &mut batch, &range, page.kvs).await?;

    let rest = end.map(|from| Load {
        from,
        loaded_keys: load.loaded_keys + loaded,
        remaining_keys: remaining.saturating_sub(loaded),
    });
    batch.commit(holder, |job| job.load.clone_from(&rest)).await?;
    Ok(pause)
}

/// Makes `pairs` the only keys in a range.
async fn write_difference(
    holder: &Holder<'_>,
    batch: &mut Batch,
    range: &KeyRange,
    pairs: Vec<KeyValue>,
) -> Result<(), Error> {
    let database = &holder.env.database;
    let mut wanted: BTreeMap<Key, KeyValue> =
        pairs.into_iter().map(|pair| (Key(pair.key.clone()), pair)).collect();

    let bounded = KeyRange { from: bound(&range.from), to: range.to.as_ref().map(bound) };
    let mut rest = bounded.intersection(&KeyRange::user_keys());
    while let Some(range) = rest.filter(|range| !range.is_empty()) {
        let version = database.read_version(WITHIN).await?;
        let stored = database.scan_rows(&range, version, BATCH_LIMIT, WITHIN).await?;
        for found in stored.rows {
            match wanted.remove(&found.key) {
                Some(pair) if stored_row(&imported_key(pair.clone())) == found.row => {}
                Some(pair) => _ = batch.write(pair, found.row.lease),
                None => batch.delete(&found.key, found.row.lease),
            }
            if batch.is_full() {
                batch.commit(holder, |_| {}).await?;
            }
        }
        rest = stored.rest;
    }

    for pair in wanted.into_values() {
        if batch.is_full() {
            batch.commit(holder, |_| {}).await?;
        }
        batch.write(pair, None);
    }
    Ok(())
}

/// Returns a short key that separates the cluster's keys as `key` does. etcd's may be of any length.
fn bound(key: &Key) -> Key {
    if key.0.len() > KEY_LIMIT { Key(key.0.slice(..KEY_LIMIT)).successor() } else { key.clone() }
}

/// The mutations of one commit.
struct Batch {
    rows: RawCommit,
    bytes: usize,
    had_unfit_keys: bool,
}

impl Batch {
    fn new(job: &FollowJob) -> Batch {
        Batch { rows: RawCommit::default(), bytes: 0, had_unfit_keys: job.had_unfit_keys }
    }

    fn is_full(&self) -> bool {
        self.bytes >= COMMIT_BYTES || self.rows.mutations.len() >= 4 * BATCH_LIMIT
    }

    /// Stores a key, and returns its new lease. A key that does not fit becomes an obstacle
    /// instead, until etcd changes or deletes it.
    fn write(&mut self, pair: KeyValue, old_lease: Option<LeaseId>) -> Option<LeaseId> {
        let imported = imported_key(pair);
        if let Err(fault) = check_fits(&imported) {
            self.delete(&imported.key, old_lease);
            self.rows.mutations.push(set_json(unfit_key(&imported.key), &fault));
            self.had_unfit_keys = true;
            return None;
        }

        let row: Row = stored_row(&imported);
        let lease = row.lease;
        self.bytes += row.value.0.len();
        self.release(&imported.key, old_lease.filter(|old| Some(*old) != lease));
        self.rows.restore_row(imported.key, row);
        lease
    }

    fn delete(&mut self, key: &Key, old_lease: Option<LeaseId>) {
        self.release(key, old_lease);
        if can_exist(key) {
            self.rows.mutations.push(Mutation::Clear { key: key.clone() });
        }
    }

    /// Removes the other rows that name a key. Nothing sweeps the lists of leases while the cluster follows.
    fn release(&mut self, key: &Key, old_lease: Option<LeaseId>) {
        // A key occurs in up to four mutations.
        self.bytes += 4 * key.0.len();
        if let Some(lease) = old_lease {
            self.rows.detach(key, lease);
        }
        if self.had_unfit_keys {
            self.rows.mutations.push(Mutation::Clear { key: unfit_key(key) });
        }
    }

    async fn commit(
        &mut self,
        holder: &Holder<'_>,
        change: impl Fn(&mut FollowJob) + Send + Sync,
    ) -> Result<(), Error> {
        let had_unfit_keys = self.had_unfit_keys;
        self.bytes = 0;
        let change = |job: &mut FollowJob| {
            job.had_unfit_keys = had_unfit_keys;
            change(job);
        };
        holder.commit(std::mem::take(&mut self.rows), change).await
    }
}

fn unfit_key(key: &Key) -> Key {
    Key::from([own_key("unfit/").as_bytes(), &Sha256::digest(key.as_bytes())[..]].concat())
}

/// Returns the faults of a few keys that etcd has, and the cluster cannot hold.
pub(crate) async fn unfit_keys(holder: &Holder<'_>) -> Result<Vec<String>, Error> {
    let (database, mut faults) = (&holder.env.database, Vec::new());
    let mut rest = Some(own_rows("unfit/"));
    while let Some(range) = rest.filter(|_| faults.is_empty()) {
        let page = database.scan(&range, database.read_version(WITHIN).await?, 10, WITHIN).await?;
        faults.extend(page.rows.iter().filter_map(|row| from_json::<String>(&row.value)));
        rest = page.rest;
    }
    Ok(faults)
}
