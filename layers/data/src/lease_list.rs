//! Lists leases with their holders: `GET /v1/leases`.
//!
//! Each page is read at its own version, so a listing of any length can be continued at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use plinth_access::errors::failed;
use plinth_access::owner::Owner;
use plinth_api::leases::{LeaseApi, LeaseId, LeaseList, ListedLease, LockRole, Ttl};
use plinth_client::{ClientError, RangeOptions};
use plinth_service::Failure;
use plinth_system_config::{ANONYMOUS, Permission};
use plinth_types::{Key, KeyRange, Version};
use tokio::time::Instant;

use crate::engine::Scoped;
use crate::lease_ids::{etcd_lease_id, etcd_lease_text, is_etcd_lease};
use crate::lease_query::LeaseQuery;
use crate::locks::queue::{Contender, LockQueue, lock_name, queue_range};
use crate::memory::Reservation;

/// The keys shown for each lease.
const SHOWN_KEYS: usize = 5;
/// The leases whose keys are read by one request.
const BATCH: usize = 50;
/// A page ends once its keys have this many bytes.
const PAGE_BYTES: usize = 1 << 20;
/// The memory that a lease takes in a response besides its keys.
const LEASE_BYTES: usize = 512;
/// The time that a page may spend on reading the queues of its locks.
const ROLES_TIME: Duration = Duration::from_secs(2);

/// A lease that was selected for a page.
struct Selected {
    id: LeaseId,
    keys: Vec<Key>,
    more_keys: bool,
    lock: Option<LockRole>,
}

impl Selected {
    fn new(id: LeaseId, mut keys: Vec<Key>, has_more: bool) -> Selected {
        let more_keys = has_more || keys.len() > SHOWN_KEYS;
        keys.truncate(SHOWN_KEYS);
        Selected { id, keys, more_keys, lock: None }
    }

    fn key_bytes(&self) -> usize {
        self.keys.iter().map(|key| key.0.len()).sum()
    }

    fn lock_name(&self) -> Option<Key> {
        self.keys.iter().find_map(|key| lock_name(key, self.id))
    }
}

#[derive(Default)]
struct Selection {
    leases: Vec<Selected>,
    cursor: Option<String>,
    prefix_has_data: bool,
}

/// Authorizes a query, and returns one page of its leases with the memory that the page holds.
pub async fn list(
    scoped: &Scoped<'_>,
    query: &LeaseQuery,
) -> Result<(LeaseList, Reservation), Failure> {
    match query {
        LeaseQuery::All { .. } => scoped.principal().may_somewhere(Permission::Read)?,
        LeaseQuery::OfKeys { range, .. } => scoped.authorize_read(range)?,
        LeaseQuery::OfLock(name) => scoped.authorize_read(&queue_range(name))?,
    }
    let mut reservation = scoped.begin_read(PAGE_BYTES).await?;
    let deadline = Instant::now() + reservation.time_left();

    // A recovery makes the version unreadable, which must not fail the clients that are acquiring a lock.
    let (page, bytes) = loop {
        let reader = PageReader { scoped, version: scoped.read_version().await?, deadline };
        match reader.read(query).await {
            Err(ClientError::TooOld) if Instant::now() < deadline => {}
            result => break result.map_err(failed)?,
        }
    };

    reservation.grow_to(bytes).await?;
    reservation.shrink_to(bytes);
    Ok((page, reservation))
}

struct PageReader<'a> {
    scoped: &'a Scoped<'a>,
    version: Version,
    deadline: Instant,
}

impl PageReader<'_> {
    /// Returns a page and its size.
    async fn read(&self, query: &LeaseQuery) -> Result<(LeaseList, usize), ClientError> {
        let Selection { mut leases, cursor, prefix_has_data } = match query {
            LeaseQuery::All { from, limit } => self.select_all(*from, *limit).await?,
            LeaseQuery::OfKeys { range, limit } => self.select_by_keys(range, *limit).await?,
            LeaseQuery::OfLock(name) => self.select_by_lock(name).await?,
        };
        self.add_lock_roles(&mut leases).await;

        let bytes = leases.iter().map(|lease| lease.key_bytes() + LEASE_BYTES).sum();
        let leases = self.describe(leases).await?;
        Ok((LeaseList { leases, cursor, prefix_has_data, version: self.version }, bytes))
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the leases whose ids and holders the caller may see. An id suffices to use a lease without an owner.
    fn visible_ids(&self) -> RangeInclusive<LeaseId> {
        let (principal, first, last) = (self.scoped.principal(), LeaseId(0), LeaseId(u128::MAX));
        match principal.owner().filter(|_| !principal.reads_system_keys()) {
            // Anonymous callers share a name, but are strangers to each other. This range is empty.
            Some(owner) if owner.name == ANONYMOUS => last..=first,
            Some(owner) => owner.claim(first)..=owner.claim(last),
            None => first..=last,
        }
    }

    async fn select_all(&self, from: LeaseId, limit: usize) -> Result<Selection, ClientError> {
        let (database, visible) = (self.scoped.database(), self.visible_ids());
        let ids = from.max(*visible.start())..=*visible.end();
        if ids.is_empty() {
            return Ok(Selection::default());
        }
        // One id more than requested is the cursor.
        let ids = database.first_lease_ids(ids, limit + 1, self.version, self.time_left()).await?;

        let (mut leases, mut lost_shards, mut bytes) = (Vec::new(), Vec::new(), 0);
        'page: for batch in ids[..limit.min(ids.len())].chunks(BATCH) {
            let lists = database.first_keys_of_leases(
                batch,
                &mut lost_shards,
                self.version,
                self.time_left(),
            );
            for (id, (mut keys, has_more)) in batch.iter().zip(lists.await?) {
                keys.retain(|key| self.scoped.authorize_read(&KeyRange::single(key)).is_ok());
                let lease = Selected::new(*id, keys, has_more);
                bytes += lease.key_bytes();
                leases.push(lease);
                if bytes >= PAGE_BYTES {
                    break 'page;
                }
            }
        }

        let cursor = ids.get(leases.len()).map(LeaseId::to_string);
        Ok(Selection { leases, cursor, prefix_has_data: false })
    }

    async fn select_by_keys(
        &self,
        range: &KeyRange,
        limit: usize,
    ) -> Result<Selection, ClientError> {
        let database = self.scoped.database();
        let options = RangeOptions { limit, limit_bytes: PAGE_BYTES, ..RangeOptions::default() };
        let page = database.leased_keys(range, self.version, options, self.time_left()).await?;

        let mut keys: BTreeMap<LeaseId, Vec<Key>> = BTreeMap::new();
        for (key, id) in page.keys {
            keys.entry(id).or_default().push(key);
        }
        let leases = keys.into_iter().map(|(id, keys)| Selected::new(id, keys, false));
        let mut leases: Vec<Selected> = leases.collect();
        leases.sort_by(|a, b| a.keys.cmp(&b.keys));

        let cursor = page.rest.map(|rest| URL_SAFE.encode(rest.from.as_bytes()));
        Ok(Selection { leases, cursor, prefix_has_data: false })
    }

    async fn select_by_lock(&self, name: &Key) -> Result<Selection, ClientError> {
        let queue = LockQueue::read(self.scoped, name, self.version, self.deadline).await?;
        let select = |contender: Contender| {
            let selected = Selected::new(contender.lease, contender.keys(), false);
            Selected { lock: Some(contender.role), ..selected }
        };
        let leases = queue.contenders.into_iter().map(select).collect();
        Ok(Selection { leases, cursor: None, prefix_has_data: queue.has_data })
    }

    /// Finds out which leases hold a lock and which wait. A queue that cannot be read in time is left out.
    async fn add_lock_roles(&self, leases: &mut [Selected]) {
        let deadline = Instant::now() + ROLES_TIME.min(self.time_left() / 2);
        let unknown = leases.iter().filter(|lease| lease.lock.is_none());
        let mut names: BTreeSet<Key> = unknown.filter_map(Selected::lock_name).collect();
        names.retain(|name| self.scoped.authorize_read(&queue_range(name)).is_ok());

        let mut by_id: BTreeMap<_, _> = leases.iter_mut().map(|it| (it.id, &mut it.lock)).collect();
        for name in names {
            let Ok(queue) = LockQueue::read(self.scoped, &name, self.version, deadline).await
            else {
                return;
            };
            for Contender { lease, role, .. } in queue.contenders {
                if let Some(lock) = by_id.remove(&lease) {
                    *lock = Some(role);
                }
            }
        }
    }

    async fn describe(&self, leases: Vec<Selected>) -> Result<Vec<ListedLease>, ClientError> {
        let database = self.scoped.database();
        let ids: Vec<LeaseId> = leases.iter().map(|lease| lease.id).collect();
        let details = database.lease_details(&ids, self.version, self.time_left()).await?;

        let topology = database.topology().filter(|_| !ids.is_empty());
        let users =
            topology.iter().flat_map(|now| Owner::of_users(&now.live.recorded.config.users));
        let owners = users.chain([Owner::ADMINISTRATOR]);
        let owners: BTreeMap<LeaseId, Owner<'_>> =
            owners.map(|it| (it.claim(LeaseId(0)), it)).collect();
        let (visible, now_ms) = (self.visible_ids(), database.unix_ms());

        let listed = leases.into_iter().zip(details).map(|(lease, details)| {
            let Selected { id, keys, more_keys, lock } = lease;
            let (is_visible, is_etcd) = (visible.contains(&id), is_etcd_lease(id));
            let owner = owners.range(..=id).next_back().map(|(_, owner)| *owner);
            let origin = details.and_then(|it| it.origin);
            ListedLease {
                lease: is_visible.then_some(id),
                api: if is_etcd { LeaseApi::Etcd } else { LeaseApi::Http },
                etcd_id: (is_visible && is_etcd).then(|| etcd_lease_text(etcd_lease_id(id))),
                user: owner.filter(|it| is_visible && it.owns(id)).map(|it| it.name.to_owned()),
                address: origin.filter(|_| is_visible).map(|it| it.address.to_string()),
                age_seconds: origin.map(|it| now_ms.saturating_sub(it.granted_unix_ms) / 1_000),
                // A closed lease has no record, but holds its locks until their keys are removed.
                ttl: details.map_or(Ttl::SHORTEST, |it| it.ttl),
                remaining_seconds: details.map_or(0, |it| it.time_left.seconds()),
                keys,
                more_keys,
                lock,
            }
        });
        Ok(listed.collect())
    }
}
