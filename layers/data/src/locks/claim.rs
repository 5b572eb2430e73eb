//! Moves a contender of the HTTP API towards holding a lock.
//!
//! The contender's keys follow from its lease, so a step may be repeated at any gateway without losing the place. The
//! fencing token is the version of the commit that created `NAME`. That commit has read the previous deletion, so tokens
//! increase.

use plinth_api::ErrorCode;
use plinth_api::leases::LeaseId;
use plinth_api::locks::{AcquireLock, AcquiredLock, LOCK_VALUE_LIMIT, LockTickets};
use plinth_client::{FirstRead, Isolation};
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, Row, Value, Version};
use tokio::time::Instant;

use super::hints::PlaceHint;
use super::queue::{
    Contender, LockQueue, PAGE_BYTES, Place, Precedence, QUEUE_LIMIT, find_place, is_contender,
    owner_text, queue_range, ticket_key,
};
use crate::engine::Scoped;
use crate::errors::{BodyError, invalid};
use crate::leases::ended;
use crate::transaction::{Committed, Transaction};

/// A longer name gets no ticket, because that could exceed the limits on keys and URLs.
const MAX_NAME_BYTES: usize = 1_000;

/// One lease's request for a lock.
pub struct LockClaim {
    /// The lock's name.
    pub name: Key,
    /// The lease that is to hold the lock.
    pub lease: LeaseId,
    /// The value of the key `name` while this contender holds the lock.
    owner: String,
    /// `None` if the contender ignores the queue.
    ticket: Option<Key>,
    is_ticket_required: bool,
    /// The ticket's value, or `None` to keep it.
    value: Option<Value>,
    /// True if the contender takes only a free lock, and does not join the queue otherwise.
    if_free: bool,
}

/// The result of one step.
pub enum Standing {
    /// The lease holds the lock.
    Holds(AcquiredLock),
    /// The contender must wait for the deletion of a key that existed at this version.
    Behind(Key, Version),
    /// As `Behind`, but the lock's own key has no lease, so it may be data that nobody will delete.
    Occupied(Version),
    /// The contender's place is new or lost. The next step need not wait.
    Unsettled,
    /// The step would store more than a renewal may, and has done nothing.
    Throttled,
}

/// The rows that each step reads.
struct ClaimRows {
    lock: Option<Row>,
    /// The ticket, if it has the contender's lease.
    own_ticket: Option<Row>,
    /// True if the ticket's key does not exist, so that writing it takes the last place.
    is_newcomer: bool,
    /// A key for whose deletion the ticket must wait, if one is known without reading the queue.
    blocker: Option<Key>,
}

/// The standing after a transaction's commit, and the keys that it sets with the contender's lease.
type Decision = (Standing, Vec<(Key, Value)>);

impl LockClaim {
    /// Validates a request for the lock `name`.
    pub fn new(name: Key, request: AcquireLock) -> Result<LockClaim, Failure> {
        let AcquireLock { lease, value, tickets } = request;
        let size = value.as_ref().map_or(0, |value| value.0.len());
        if size > LOCK_VALUE_LIMIT {
            let detail = format!("the value has {size} bytes; the limit is {LOCK_VALUE_LIMIT}");
            return Err(Failure::new(ErrorCode::LimitExceeded, detail));
        }

        // A binary name is usually a tuple, and a ticket would be an invalid key among its neighbours.
        let is_text = name.0.len() <= MAX_NAME_BYTES && name.0.iter().all(|byte| *byte >= b' ');
        let is_ticket_required = tickets == LockTickets::Required;
        if is_ticket_required && !is_text {
            return Err(no_ticket(&name, "is binary or too long"));
        }

        let owner = owner_text(lease);
        let mut ticket = None;
        if is_text && tickets != LockTickets::Off {
            ticket = Some(ticket_key(&name, &owner));
        }
        Ok(LockClaim { name, lease, owner, ticket, is_ticket_required, value, if_free: false })
    }

    /// With `if_free`, the contender writes nothing unless it gets the lock at once.
    #[must_use]
    pub fn only_if_free(self, if_free: bool) -> LockClaim {
        LockClaim { if_free, ..self }
    }

    /// Returns true if the contender does not join the queue of a lock that is taken.
    pub fn is_only_trying(&self) -> bool {
        self.if_free
    }

    /// Requires the grants for the lock's keys, and counts the access. The caller must authorize the lease.
    pub fn authorize(&self, scoped: &Scoped<'_>) -> Result<(), Failure> {
        if self.ticket.is_some() {
            scoped.authorize_read(&queue_range(&self.name))?;
        }
        scoped.authorize_writes(self.keys().iter().map(KeyRange::single))?;
        scoped.admit_read(&KeyRange::single(&self.name))
    }

    fn keys(&self) -> Vec<Key> {
        let mut keys = vec![self.name.clone()];
        keys.extend(self.ticket.clone());
        keys
    }

    /// Joins the queue, takes the lock or updates the value, in one transaction. Call [`LockClaim::authorize`] first.
    pub async fn step(&self, scoped: &Scoped<'_>) -> Result<Standing, Failure> {
        let within = scoped.deadline();
        let committed = scoped.transact(FirstRead::Latest, within, |transaction| async move {
            let (standing, writes) = Box::pin(self.decide(scoped, &transaction)).await?;
            if writes.is_empty() || (self.if_free && !matches!(standing, Standing::Holds(_))) {
                return Ok(standing);
            }

            // Only a queued contender's taking over passes as a renewal. Joining and changing the
            // value are ordinary writes, or locks would be a way around the rate limits.
            let is_queued = matches!(&standing, Standing::Holds(lock) if lock.ticket.is_some());
            let takes_over = is_queued && writes.iter().all(|(key, _)| *key == self.name);
            if !takes_over && !scoped.try_ordinary_work() {
                return Ok(Standing::Throttled);
            }

            if !transaction.has_lease(self.lease).await? {
                return Err(ended(self.lease).into());
            }
            for (key, value) in writes {
                transaction.set_with_lease(&key, &value, self.lease)?;
            }
            Ok(standing)
        });

        let Committed { value: mut standing, versionstamp } = committed.await?;
        if let Standing::Holds(lock) = &mut standing
            && lock.token == Version::ZERO
        {
            lock.token = versionstamp.unwrap_or_default().version;
        }
        Ok(standing)
    }

    /// Reads the lock, and adds the conflicts on which the decision depends. The token of a lock that the transaction
    /// acquires is left at zero.
    async fn decide(
        &self,
        scoped: &Scoped<'_>,
        transaction: &Transaction<'_>,
    ) -> Result<Decision, BodyError> {
        let version = transaction.read_version().await?;
        let ClaimRows { lock, own_ticket, is_newcomer, blocker } =
            self.read_rows(scoped, transaction).await?;

        // A ticket that is written again keeps its place. If it has been deleted meanwhile, it would get a new one.
        let mut writes = Vec::new();
        let mut ticket = None;
        if let (Some(key), Some(row)) = (&self.ticket, &own_ticket) {
            transaction.add_read_conflict(&KeyRange::single(key))?;
            ticket = Some(key.clone());
            if let Some(value) = &self.value
                && row.value != *value
            {
                writes.push((key.clone(), value.clone()));
            }
        }

        if let Some(row) = &lock
            && self.is_holder(row)
        {
            transaction.add_read_conflict(&KeyRange::single(&self.name))?;
            if ticket.is_none() && self.is_lost_without_ticket(scoped, version).await? {
                transaction.clear(&self.name)?;
                return Ok((Standing::Unsettled, writes));
            }
            let token = row.changed.unwrap_or_default();
            let held = AcquiredLock { token, owner: self.owner.clone(), ticket };
            return Ok((Standing::Holds(held), writes));
        }

        // No older contender can appear after the ticket, so reading the queue needs no conflict.
        let mut ahead = None;
        if blocker.is_some() {
            ahead = blocker;
        } else if let (Some(key), Some(row)) = (&self.ticket, &own_ticket) {
            let created = row.created.unwrap_or_default();
            let precedence = Precedence::Contenders;
            match find_place(scoped, &self.name, key, created, precedence, version).await? {
                Place::Lost => return Ok((Standing::Unsettled, Vec::new())),
                Place::Behind(key) => ahead = Some(key),
                Place::First => {}
            }
        } else if let Some(key) = &self.ticket {
            let queue = self.read_queue(scoped, version).await?;
            if queue.has_data {
                if self.is_ticket_required {
                    return Err(no_ticket(&self.name, &obstacle(&queue)).into());
                }
                // A client of etcd that only waits for the data counts too: it gets the lock once that is deleted.
                let last = queue.contenders.into_iter().rfind(|contender| contender.is_etcd);
                ahead = last.as_ref().and_then(key_to_follow);
            } else {
                writes.push((key.clone(), self.value.clone().unwrap_or_default()));
                // Joining is a blind write, so contenders do not conflict. Only an unused lock is
                // taken in the same commit.
                if self.may_skip(&queue) && lock.is_none() {
                    transaction.add_read_conflict(&queue_range(&self.name))?;
                    ticket = Some(key.clone());
                } else if (is_newcomer || self.if_free)
                    && let Some(last) = queue.contenders.last()
                {
                    ahead = key_to_follow(last);
                } else if !self.if_free {
                    return Ok((Standing::Unsettled, writes));
                }
            }
        }

        if let Some(standing) = self.waiting(lock.as_ref(), ahead, version) {
            return Ok((standing, writes));
        }

        transaction.add_read_conflict(&KeyRange::single(&self.name))?;
        writes.push((self.name.clone(), Value::from(self.owner.as_str())));
        let held = AcquiredLock { token: Version::ZERO, owner: self.owner.clone(), ticket };
        Ok((Standing::Holds(held), writes))
    }

    /// Returns true if the lock may be taken in the commit that writes the ticket. That commit
    /// conflicts with the keys of nested locks too, so a contender that can queue does so instead.
    fn may_skip(&self, queue: &LockQueue) -> bool {
        queue.key_count == 0 || (self.if_free && queue.contenders.is_empty())
    }

    /// Returns the standing of a contender that must wait, for the lock's key or for one `ahead`.
    fn waiting(
        &self,
        lock: Option<&Row>,
        ahead: Option<Key>,
        version: Version,
    ) -> Option<Standing> {
        match (lock, ahead) {
            (Some(row), _) if row.lease.is_none() => Some(Standing::Occupied(version)),
            (_, Some(key)) => Some(Standing::Behind(key, version)),
            (Some(_), None) => Some(Standing::Behind(self.name.clone(), version)),
            (None, None) => None,
        }
    }

    /// Reads the contender's keys and the one that was last known to be ahead, without conflicts.
    async fn read_rows(
        &self,
        scoped: &Scoped<'_>,
        transaction: &Transaction<'_>,
    ) -> Result<ClaimRows, BodyError> {
        let hint = self.ticket.as_ref().and_then(|own| scoped.place_hints().place(&self.name, own));
        let mut keys = self.keys();
        if let Some(PlaceHint::Behind(key)) = &hint {
            keys.push(key.clone());
        }

        let rows =
            transaction.get_rows(&keys, Isolation::Snapshot, LOCK_VALUE_LIMIT as u32).await?;
        let mut rows = rows.into_iter();
        let lock = rows.next().flatten();
        let ticket = rows.next().flatten();
        let hinted = rows.next().flatten();
        let is_newcomer = ticket.is_none();
        let own_ticket = ticket.filter(|row| row.lease == Some(self.lease));

        // A hint counts only if these rows prove that the contender must wait for that key.
        let blocker = match (hint, &own_ticket, hinted) {
            (Some(PlaceHint::Behind(key)), Some(own), Some(row))
                if row.created < own.created && is_contender(&self.name, &key, row.lease) =>
            {
                Some(key)
            }
            (Some(PlaceHint::First), Some(_), _) if lock.is_some() => Some(self.name.clone()),
            _ => None,
        };
        Ok(ClaimRows { lock, own_ticket, is_newcomer, blocker })
    }

    /// Returns true if a holder that has no ticket must give up the lock, because a client of etcd may have it too.
    async fn is_lost_without_ticket(
        &self,
        scoped: &Scoped<'_>,
        version: Version,
    ) -> Result<bool, BodyError> {
        if self.is_ticket_required {
            return Ok(true);
        }
        if self.ticket.is_none() {
            return Ok(false);
        }

        // An optional ticket may never have existed, so its absence alone proves no loss.
        let queue = self.read_queue(scoped, version).await?;
        Ok(queue.contenders.iter().any(|contender| contender.is_etcd && contender.role.holds))
    }

    async fn read_queue(
        &self,
        scoped: &Scoped<'_>,
        version: Version,
    ) -> Result<LockQueue, BodyError> {
        let memory = scoped.begin_read(PAGE_BYTES).await?;
        let deadline = Instant::now() + memory.time_left();
        Ok(LockQueue::read_keys(scoped, &self.name, version, deadline).await?)
    }

    fn is_holder(&self, lock: &Row) -> bool {
        lock.lease == Some(self.lease) && lock.value.as_bytes() == self.owner.as_bytes()
    }
}

/// Returns the key whose deletion shows that a contender has left.
fn key_to_follow(contender: &Contender) -> Option<Key> {
    contender.keys().pop()
}

/// Explains why a queue that [has data](LockQueue::has_data) takes no ticket.
fn obstacle(queue: &LockQueue) -> String {
    if queue.key_count > QUEUE_LIMIT {
        format!("already has more than {QUEUE_LIMIT} keys below it")
    } else {
        "is also a folder of other keys, which begin with the name and a slash".to_owned()
    }
}

fn no_ticket(name: &Key, obstacle: &str) -> Failure {
    let detail = format!(
        "the lock {name} cannot have a queue, and so does not exclude etcd's clients: its name {obstacle}; choose another name"
    );
    invalid("name", detail)
}
