//! Finds the holder and the waiters of a lock or an election.

use std::collections::BTreeSet;

use plinth_api::leases::{LOCK_TICKET, LeaseId, LockRole};
use plinth_client::{ClientError, Freshness, RowOptions};
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, KeyRow, Row, Value, Version};
use tokio::time::Instant;

use super::hints::Arrivals;
use crate::engine::Scoped;
use crate::lease_ids::{etcd_lease_id, etcd_lease_text, is_etcd_lease, lease_hash};
use crate::reader::{At, Reader};
use crate::view::refused;

/// The most keys below `NAME/` that a new ticket may join.
pub(super) const QUEUE_LIMIT: usize = 10_000;
/// The rows of a queue's first page. It is short, because the prefix may hold millions of ordinary
/// keys.
const FIRST_ROWS: usize = 100;
/// The rows that are read at most. Contenders that join at the same time can exceed the limit.
const MAX_ROWS: usize = QUEUE_LIMIT + 100;
/// The memory that a caller of [`LockQueue::read`] reserves.
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// The longest value that is shown as a contender's label.
const LABEL_BYTES: u32 = 256;

/// A lease that holds a lock or waits for it.
pub struct Contender {
    /// The contender's lease.
    pub lease: LeaseId,
    pub(crate) role: LockRole,
    /// True if the contender follows etcd's rules.
    pub(crate) is_etcd: bool,
    /// True if the key `NAME` has this lease.
    has_name: bool,
    /// The part of its key after `NAME/`. Whole keys would repeat a long name thousands of times.
    suffix: Option<Box<[u8]>>,
}

impl Contender {
    /// Returns the contender's keys: `NAME`, its key in the queue, or both in that order.
    pub fn keys(&self) -> Vec<Key> {
        let name = &self.role.name;
        let mut keys = Vec::new();
        if self.has_name {
            keys.push(name.clone());
        }
        if let Some(suffix) = &self.suffix {
            keys.push(Key::from([name.as_bytes(), b"/", &**suffix].concat()));
        }
        keys
    }
}

/// The state of one lock.
pub(crate) struct LockQueue {
    /// The holder, and then the waiters in their order of arrival.
    pub(crate) contenders: Vec<Contender>,
    /// True if the prefix has keys that belong to no lock, or too many keys.
    pub(crate) has_data: bool,
    /// The number of keys below `NAME/` that were read.
    pub(super) key_count: usize,
}

/// The older keys below `NAME/` for which a contender waits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Precedence {
    /// All of them, as in etcd.
    AllKeys,
    /// Those that queue for this lock, but not data or the keys of nested locks.
    Contenders,
}

/// A contender's place in a queue.
pub enum Place {
    /// No other contender is ahead.
    First,
    /// This key is directly ahead.
    Behind(Key),
    /// The contender's key has been deleted.
    Lost,
}

/// Finds the place of the key `own`, which was `created` at that version, as of a recent version.
///
/// This reads the whole queue. With [`Precedence::Contenders`], it leaves hints for all waiters.
pub async fn find_place(
    scoped: &Scoped<'_>,
    name: &Key,
    own: &Key,
    created: Version,
    precedence: Precedence,
    version: Version,
) -> Result<Place, Failure> {
    let queue = queue_range(name);
    let view = scoped.continued_view(&queue, Freshness::Strict)?;
    let mut reader = Reader::new(&view).await?;
    let mut is_present = false;
    let mut ahead: Option<(Version, Key)> = None;
    let mut arrivals = Arrivals::default();

    let mut rest = Some(queue.clone());
    while let Some(range) = rest {
        let page = reader.page(&range, At::Recent(version), usize::MAX, false, false, 0).await?;
        for KeyRow { key, row } in page.rows {
            let arrival = row.created.unwrap_or_default();
            let counts = precedence == Precedence::AllKeys || is_contender(name, &key, row.lease);
            if counts && precedence == Precedence::Contenders {
                arrivals.push(arrival, suffix(name, &key));
            }
            if key == *own {
                is_present = arrival == created;
            } else if counts && arrival < created {
                ahead = ahead.max(Some((arrival, key)));
            }
        }
        rest = page.rest;
    }

    if precedence == Precedence::Contenders {
        scoped.place_hints().remember(name, arrivals);
    }
    Ok(match ahead {
        _ if !is_present => Place::Lost,
        Some((_, key)) => Place::Behind(key),
        None => Place::First,
    })
}

/// Returns the keys below `NAME/`.
pub fn queue_range(name: &Key) -> KeyRange {
    KeyRange::of_prefix(&Key::from([name.as_bytes(), b"/"].concat()))
}

/// Returns the part of a key after `NAME/`.
fn suffix<'a>(name: &Key, key: &'a Key) -> &'a [u8] {
    &key.as_bytes()[name.0.len() + 1..]
}

/// Returns the value of the key `NAME` while a gateway has granted the lock to this lease. Readers
/// of the keys must not learn the lease's id, with which they could renew it.
pub(super) fn owner_text(lease: LeaseId) -> String {
    format!("{:016x}", lease_hash(lease))
}

/// Returns the ticket that a gateway writes for an [owner](owner_text).
pub(super) fn ticket_key(name: &Key, owner: &str) -> Key {
    Key::from([name.as_bytes(), b"/", LOCK_TICKET.as_bytes(), owner.as_bytes()].concat())
}

/// Returns true if a key with this lease queues for the lock `name`.
pub(super) fn is_contender(name: &Key, key: &Key, lease: Option<LeaseId>) -> bool {
    let Some(lease) = lease else { return false };
    lock_name(key, lease).as_ref() == Some(name)
}

/// Returns the name of the lock for which a key with this lease queues, if it does.
pub(crate) fn lock_name(key: &Key, lease: LeaseId) -> Option<Key> {
    let slash = key.0.iter().rposition(|byte| *byte == b'/')?;
    let suffix = &key.0[slash + 1..];
    let is_contender = is_ticket(key)
        || (is_etcd_lease(lease) && suffix == etcd_lease_text(etcd_lease_id(lease)).as_bytes());
    is_contender.then(|| Key(key.0.slice(..slash)))
}

/// Returns true if a key with this value and lease queues for a lock, or is a lock that a gateway
/// has granted.
pub(crate) fn is_lock_key(key: &Key, value: &Value, lease: LeaseId) -> bool {
    lock_name(key, lease).is_some() || value.as_bytes() == owner_text(lease).as_bytes()
}

/// The lease does not decide this, because a random id of the HTTP API can look like one of etcd's.
fn is_ticket(key: &Key) -> bool {
    let suffix = key.as_bytes().rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    suffix.starts_with(LOCK_TICKET.as_bytes())
}

impl LockQueue {
    /// Reads a lock at a recent version. This needs the grant to read its [`queue_range`].
    pub(crate) async fn read(
        scoped: &Scoped<'_>,
        name: &Key,
        version: Version,
        deadline: Instant,
    ) -> Result<LockQueue, ClientError> {
        LockQueue::read_values_up_to(LABEL_BYTES, scoped, name, version, deadline).await
    }

    /// As [`LockQueue::read`], without the contenders' labels.
    pub(super) async fn read_keys(
        scoped: &Scoped<'_>,
        name: &Key,
        version: Version,
        deadline: Instant,
    ) -> Result<LockQueue, ClientError> {
        LockQueue::read_values_up_to(0, scoped, name, version, deadline).await
    }

    async fn read_values_up_to(
        value_limit: u32,
        scoped: &Scoped<'_>,
        name: &Key,
        version: Version,
        deadline: Instant,
    ) -> Result<LockQueue, ClientError> {
        let queue = queue_range(name);
        let view = scoped.continued_view(&queue, Freshness::Strict).map_err(refused)?;
        let within = || deadline.saturating_duration_since(Instant::now());

        let mut scan = QueueScan::default();
        let mut rest = Some(queue.clone());
        while let Some(range) = &rest
            && scan.rows_wanted() > 0
        {
            let options = RowOptions {
                limit: scan.rows_wanted(),
                limit_bytes: PAGE_BYTES,
                value_limit,
                ..RowOptions::default()
            };
            let page = view.recent_page(range, version, options, within()).await?;
            for row in &page.rows {
                scan.add(name, row);
            }
            rest = page.rest;
        }

        // A user of etcd's locks needs no grant for the name itself.
        let mut owner = None;
        if scoped.authorize_read(&KeyRange::single(name)).is_ok() {
            owner = read_row(scoped, name, 0, version, deadline).await?.and_then(|row| row.lease);
        }

        let has_data = rest.is_some() || scan.has_data();
        let key_count = scan.key_count;
        Ok(LockQueue { contenders: scan.rank(name, owner), has_data, key_count })
    }
}

/// Finds the holder of a lock at a recent version.
pub(super) async fn find_holder(
    scoped: &Scoped<'_>,
    name: &Key,
    version: Version,
    deadline: Instant,
) -> Result<Option<Contender>, ClientError> {
    // A gateway grants the lock to a ticket only at the head of the queue, and no older contender
    // can appear later. The two keys of such a holder therefore suffice.
    if let Some(lock) = read_row(scoped, name, LABEL_BYTES, version, deadline).await?
        && let Some(lease) = lock.lease
        && lock.value.as_bytes() == owner_text(lease).as_bytes()
    {
        let key = ticket_key(name, &owner_text(lease));
        if let Some(ticket) = read_row(scoped, &key, 0, version, deadline).await?
            && ticket.lease == Some(lease)
        {
            let suffix = Some(suffix(name, &key).into());
            return Ok(Some(Contender { suffix, ..owner_of(name, lease) }));
        }
    }

    let queue = LockQueue::read_keys(scoped, name, version, deadline).await?;
    Ok(queue.contenders.into_iter().find(|contender| contender.role.holds))
}

/// Reads one key at a recent version, if the caller may.
async fn read_row(
    scoped: &Scoped<'_>,
    key: &Key,
    value_limit: u32,
    version: Version,
    deadline: Instant,
) -> Result<Option<Row>, ClientError> {
    let within = deadline.saturating_duration_since(Instant::now());
    let range = KeyRange::single(key);
    let view = scoped.continued_view(&range, Freshness::Strict).map_err(refused)?;
    view.recent_row(key, version, value_limit, within).await
}

/// Returns a holder that has only the key `NAME`.
fn owner_of(name: &Key, lease: LeaseId) -> Contender {
    let role = LockRole { name: name.clone(), holds: true, label: None };
    Contender { lease, role, is_etcd: false, has_name: true, suffix: None }
}

/// The version that created a key, and the key's index, which orders the keys of one commit.
type Arrival = (Option<Version>, usize);

/// A summary of the rows below `NAME/`, whose size does not depend on the length of the name.
#[derive(Default)]
struct QueueScan {
    key_count: usize,
    /// The oldest key of any kind.
    oldest: Option<Arrival>,
    contenders: Vec<(Arrival, Contender)>,
    suffix_bytes: usize,
    /// The leases of the keys that queue for this lock or a nested one.
    queueing: BTreeSet<LeaseId>,
    /// The leases of all other keys.
    others: BTreeSet<Option<LeaseId>>,
}

impl QueueScan {
    /// Returns the number of rows to read next.
    fn rows_wanted(&self) -> usize {
        // No client writes suffixes of which a full queue would fill a page, so those are data too.
        if self.suffix_bytes > PAGE_BYTES {
            return 0;
        }
        let limit = if self.queueing.is_empty() { FIRST_ROWS } else { MAX_ROWS };
        limit.saturating_sub(self.key_count)
    }

    fn add(&mut self, name: &Key, KeyRow { key, row }: &KeyRow) {
        let arrival = (row.created, self.key_count);
        self.key_count += 1;
        self.oldest = Some(self.oldest.unwrap_or(arrival).min(arrival));

        let queues_for = row.lease.and_then(|lease| lock_name(key, lease));
        let (Some(lease), Some(lock)) = (row.lease, queues_for) else {
            self.others.insert(row.lease);
            return;
        };
        self.queueing.insert(lease);
        if lock != *name {
            return;
        }

        let label = String::from_utf8(row.value.0.to_vec()).ok().filter(|text| !text.is_empty());
        let suffix = suffix(name, key);
        self.suffix_bytes += suffix.len();
        let contender = Contender {
            lease,
            role: LockRole { name: name.clone(), holds: false, label },
            is_etcd: !is_ticket(key),
            has_name: false,
            suffix: Some(suffix.into()),
        };
        self.contenders.push((arrival, contender));
    }

    fn has_data(&self) -> bool {
        // The key of a nested lock shares its lease with a ticket.
        let is_data = |lease: &Option<LeaseId>| lease.is_none_or(|id| !self.queueing.contains(&id));
        self.key_count > QUEUE_LIMIT || self.others.iter().any(is_data)
    }

    /// Returns the holder and then the waiters. `owner` is the lease of the key `NAME`.
    fn rank(mut self, name: &Key, owner: Option<LeaseId>) -> Vec<Contender> {
        self.contenders.sort_by_key(|(arrival, _)| *arrival);
        let mut contenders = Vec::new();
        for (arrival, mut contender) in self.contenders {
            contender.role.holds = contender.is_etcd && self.oldest == Some(arrival);
            contenders.push(contender);
        }

        let Some(owner) = owner else { return contenders };
        let Some(place) = contenders.iter().position(|contender| contender.lease == owner) else {
            contenders.insert(0, owner_of(name, owner));
            return contenders;
        };

        // A client that wrote `NAME` together with its ticket may have lost a race against one of
        // etcd's. It learns that from its place, so it must never be listed before an older client
        // of etcd.
        contenders[place].has_name = true;
        if !contenders[..place].iter().any(|contender| contender.is_etcd) {
            contenders[place].role.holds = true;
            contenders[..=place].rotate_right(1);
        }
        contenders
    }
}
