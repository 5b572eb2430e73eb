//! Transactions that span several requests.
//!
//! An interactive transaction lives in the memory of one gateway, which its id names. It is lost with that gateway or
//! when it expires, without effect unless its commit was in flight. An idempotency key resolves that case.

use plinth_access::activity::{Access, Subject};
use plinth_access::errors::failed;
use plinth_api::Outcome;
use plinth_api::gateway::{Begun, DeletePreview, KeyAnswer, Page, ReadResult, TransactionAnswer};
use plinth_data::engine::Scoped;
use plinth_data::errors::{BodyError, invalid};
use plinth_data::leases::new_lease;
use plinth_data::memory::Reservation;
use plinth_data::transaction::{Suspended, Transaction};
use plinth_data::{FirstRead, Isolation};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::KeyRange;

use super::idempotency::look_up;
use super::leases::check_leases;
use super::pages::{self, Content};
use super::sessions::{LIFE, Sessions};
use super::writes::{authorize, check_and_read};
use super::{operations, rows};
use crate::request::{IdempotencyKey, Plan, SessionId, Step, ended, outcome_unknown, undecided};

/// The result of a request, or the gateway to forward it to.
pub(crate) enum Routed<T> {
    Local(T),
    Remote(Remote),
}

/// Permission to forward a request. It is issued only after authorization, so that a refused request reaches no other gateway.
pub(crate) struct Remote {
    id: SessionId,
    owner: Option<String>,
}

impl Remote {
    pub(crate) fn id(&self) -> &SessionId {
        &self.id
    }

    /// Returns the owner on whose behalf the request is forwarded.
    pub(crate) fn owner(&self) -> Option<&str> {
        self.owner.as_deref()
    }
}

/// The result of each kind of [`Step`].
pub(crate) enum StepResult {
    Value(KeyAnswer, Reservation),
    Page(Page, Reservation),
    Preview(DeletePreview),
    Applied(Vec<ReadResult>, Reservation),
}

/// The interactive transactions of this gateway, as one caller may use them.
pub(crate) struct Interactive<'a> {
    scoped: Scoped<'a>,
    sessions: &'a Sessions,
}

impl<'a> Interactive<'a> {
    pub(crate) fn new(scoped: Scoped<'a>, sessions: &'a Sessions) -> Interactive<'a> {
        Interactive { scoped, sessions }
    }

    pub(crate) fn begin(&self) -> Result<Begun, Failure> {
        let context = self.scoped.context();
        let id = SessionId {
            gateway: context.service().clone(),
            incarnation: context.pid().incarnation,
            number: context.runtime().random_u64(),
        };
        let owner = self.scoped.principal().owner().map(|owner| owner.identity().into_owned());
        self.sessions.add(id.number, self.scoped.begin(LIFE).suspend(), owner)?;
        let expires_in_ms = u64::try_from(LIFE.as_millis()).unwrap_or(u64::MAX);
        Ok(Begun { transaction: id.to_string(), expires_in_ms })
    }

    pub(crate) async fn step(&self, id: &str, step: Step) -> Result<Routed<StepResult>, Failure> {
        match &step {
            Step::Get(key) => self.scoped.authorize_read(&KeyRange::single(key))?,
            Step::List(listing) => self.scoped.authorize_read(&listing.range)?,
            Step::Preview(range) => self.scoped.authorize_read(range)?,
            Step::Apply(plan) => authorize(&self.scoped, plan).await?,
        }
        let number = match self.locate(id, ended)? {
            Routed::Local(number) => number,
            Routed::Remote(remote) => return Ok(Routed::Remote(remote)),
        };
        self.count(&step);

        let suspended = self.sessions.grow(number, step.retained_bytes())?.ok_or_else(ended)?;
        let transaction = self.scoped.resume(&suspended)?;
        let mut reservation = self.scoped.begin_read(0).await?;
        Ok(Routed::Local(match step {
            Step::Get(key) => {
                let found = operations::get(&transaction, &key, &mut reservation).await?;
                StepResult::Value(rows::answer(key, found)?, reservation)
            }
            Step::List(listing) => {
                let version = transaction.read_version().await.map_err(failed)?;
                if listing.version.is_some_and(|of_cursor| of_cursor != version) {
                    return Err(invalid("cursor", "the cursor belongs to another transaction"));
                }
                let (content, isolation) = (Content::Values, Isolation::Serializable);
                let rows = pages::in_transaction(
                    &transaction,
                    &listing,
                    content,
                    isolation,
                    &mut reservation,
                );
                StepResult::Page(rows.await?.with_values(), reservation)
            }
            Step::Preview(range) => StepResult::Preview(
                operations::preview(&transaction, &range, &mut reservation).await?,
            ),
            Step::Apply(plan) => {
                let reads = self.apply(number, &transaction, &plan, &mut reservation).await?;
                StepResult::Applied(reads, reservation)
            }
        }))
    }

    /// Counts a step at the gateway that holds its transaction, so that a forwarded one counts once.
    fn count(&self, step: &Step) {
        let read = match step {
            Step::Get(key) => Subject::key(key),
            Step::List(listing) => Subject::range(&listing.range),
            Step::Preview(range) => Subject::range(range),
            Step::Apply(plan) => return self.scoped.count(plan.accesses()),
        };
        self.scoped.count([(Access::Read, read)]);
    }

    async fn apply(
        &self,
        number: u64,
        transaction: &Transaction<'_>,
        plan: &Plan,
        reservation: &mut Reservation,
    ) -> Result<Vec<ReadResult>, BodyError> {
        self.scoped.expiry().admit(plan.grants()).await?;
        let (reads, _) = check_and_read(transaction, plan, reservation).await?;
        let kept = check_leases(&self.scoped, transaction, &plan.actions).await?;
        operations::check_effects(transaction, &plan.actions).await?;
        let change = |transaction: &Transaction<'_>| {
            operations::change(transaction, &plan.actions, &kept, || new_lease(&self.scoped))
                .map(drop)
        };
        self.scoped.check_space(change).await?;

        // A concurrent commit on another thread must see all of the mutations or none.
        let changed = self.sessions.mutate(number, plan.actions.len() > 1, || change(transaction));
        changed.ok_or_else(ended)??;
        Ok(reads)
    }

    /// Commits a transaction, which ends it.
    pub(crate) async fn commit(
        &self,
        id: &str,
        key: Option<&IdempotencyKey>,
    ) -> Result<Routed<TransactionAnswer>, Failure> {
        let number = match self.locate(id, undecided)? {
            Routed::Local(number) => number,
            Routed::Remote(remote) => return Ok(Routed::Remote(remote)),
        };
        let committing = self.sessions.take(number)?;
        let outcome = self.commit_once(committing.transaction(), key).await;
        let outcome = outcome.map_err(Failure::from);
        if outcome.as_ref().is_err_and(|failure| failure.0.outcome == Outcome::NotCommitted) {
            self.sessions.had_no_effect(number);
        }
        outcome.map(Routed::Local)
    }

    async fn commit_once(
        &self,
        suspended: &Suspended,
        key: Option<&IdempotencyKey>,
    ) -> Result<TransactionAnswer, BodyError> {
        let transaction = &self.scoped.resume(suspended)?;
        if let Some(key) = key {
            let lookup = look_up(&self.scoped, transaction, key).await?;
            if let Some(earlier) = lookup.earlier {
                return Ok(earlier);
            }
            if !transaction.is_read_only() || self.scoped.may_record_reads() {
                lookup.record(transaction, &[], &[])?;
            }
        }

        transaction.commit().await?;
        let versionstamp = transaction.versionstamp();
        let version = versionstamp.map(|stamp| stamp.version).or(transaction.known_read_version());
        Ok(TransactionAnswer {
            version: version.unwrap_or_default(),
            versionstamp,
            reads: Vec::new(),
            results: Vec::new(),
        })
    }

    /// Returns the outcome of a commit whose transaction is gone. If none is stored, records that the commit was given
    /// up, so that an attempt still in flight finds the record or conflicts with it.
    pub(crate) async fn settle(&self, key: &IdempotencyKey) -> Result<TransactionAnswer, Failure> {
        self.scoped.principal().check_no_import().map_err(outcome_unknown)?;

        let settled = self.scoped.transact(
            FirstRead::Latest,
            self.scoped.deadline(),
            |transaction| async move {
                let lookup = look_up(&self.scoped, &transaction, key).await?;
                // A caller without a write grant has no mutations to fence, and may store nothing.
                if lookup.earlier.is_none()
                    && self.scoped.principal().may_somewhere(Permission::Write).is_ok()
                {
                    lookup.give_up(&transaction)?;
                }
                Ok::<_, BodyError>(lookup.earlier)
            },
        );
        settled.await.map_err(outcome_unknown)?.value.ok_or_else(ended)
    }

    pub(crate) fn abort(&self, id: &str) -> Result<Routed<()>, Failure> {
        match self.locate(id, ended)? {
            Routed::Local(number) if self.sessions.give_up(number) => Ok(Routed::Local(())),
            Routed::Local(_) => Err(ended()),
            Routed::Remote(remote) => Ok(Routed::Remote(remote)),
        }
    }

    /// Finds a transaction and checks its owner. Fails with `lost` if this gateway has restarted since it began.
    fn locate(&self, id: &str, lost: fn() -> Failure) -> Result<Routed<u64>, Failure> {
        let id = SessionId::parse(id).ok_or_else(ended)?;
        let context = self.scoped.context();
        if id.gateway != *context.service() {
            return Ok(Routed::Remote(Remote { id, owner: self.owner_name() }));
        }
        if id.incarnation != context.pid().incarnation {
            return Err(lost());
        }
        self.scoped.principal().may_use_transaction(self.sessions.owner(id.number).as_deref())?;
        Ok(Routed::Local(id.number))
    }

    fn owner_name(&self) -> Option<String> {
        self.scoped.principal().owner().map(|owner| owner.name.to_owned())
    }
}
