//! Looks up and stores the outcomes of requests with an idempotency key.
//!
//! Each owner has its own namespace of keys. Callers without an owner use the shared namespace, as every caller did
//! in earlier releases, so lookups read both. A shared record that is marked as a copy belongs to an owner, and other
//! owners ignore it. Only clusters below format level 8 wrote those.

use plinth_access::owner::Owner;
use plinth_api::ErrorCode;
use plinth_api::gateway::{MutationResult, ReadResult, TransactionAnswer};
use plinth_api::leases::LeaseId;
use plinth_data::engine::Scoped;
use plinth_data::errors::BodyError;
use plinth_data::transaction::Transaction;
use plinth_data::{ClientError, Outcome, OutcomeRecord};
use plinth_service::Failure;

use crate::request::{IdempotencyKey, ended, outcome_unknown, spares_other_attempts};

/// Stored in place of a response if an interactive transaction ended without committing.
const GIVEN_UP: serde_json::Value = serde_json::Value::Null;

/// The state of an idempotency key, as one transaction sees it.
pub(super) struct Lookup<'a> {
    key: &'a IdempotencyKey,
    owner: Option<Owner<'a>>,
    /// True if the request's record is, or will be, in the shared namespace.
    is_shared: bool,
    /// The response to an earlier attempt that committed.
    pub(super) earlier: Option<TransactionAnswer>,
}

/// # Errors
/// `idempotency_mismatch` if another request used the key, `transaction_ended` if this one was given up.
pub(super) async fn look_up<'a>(
    scoped: &'a Scoped<'a>,
    transaction: &Transaction<'_>,
    key: &'a IdempotencyKey,
) -> Result<Lookup<'a>, BodyError> {
    let owner = scoped.principal().owner();
    let [own, shared] = transaction.outcomes(&key.id).await?;
    if owner.is_none() {
        return Ok(Lookup { key, owner, is_shared: true, earlier: replay(shared, key)? });
    }

    let shared_stamp = shared.as_ref().map(|record| record.versionstamp);
    let earlier = match replay(own, key)? {
        None => replay(shared.filter(|record| !record.is_copy), key)?,
        earlier => earlier,
    };
    let is_shared = earlier.as_ref().is_some_and(|earlier| earlier.versionstamp == shared_stamp);
    Ok(Lookup { key, owner, is_shared, earlier })
}

impl Lookup<'_> {
    /// Returns the id of the lease that the request grants. The lease of a shared record has no owner.
    pub(super) fn lease(&self) -> LeaseId {
        let id = self.key.lease();
        self.owner.filter(|_| !self.is_shared).map_or(id, |owner| owner.claim(id))
    }

    /// Stores the request's results when the transaction commits.
    pub(super) fn record(
        &self,
        transaction: &Transaction<'_>,
        reads: &[ReadResult],
        results: &[MutationResult],
    ) -> Result<(), ClientError> {
        let answer = if results.is_empty() {
            serde_json::json!(reads)
        } else {
            serde_json::json!({"reads": reads, "results": results})
        };
        self.store(transaction, answer)
    }

    /// Stores that the request has not committed and never will.
    pub(super) fn give_up(&self, transaction: &Transaction<'_>) -> Result<(), ClientError> {
        self.store(transaction, GIVEN_UP)
    }

    fn store(
        &self,
        transaction: &Transaction<'_>,
        answer: serde_json::Value,
    ) -> Result<(), ClientError> {
        let outcome = Outcome { fingerprint: self.key.fingerprint.clone(), answer };
        transaction.set_outcome(&self.key.id, &outcome)
    }
}

/// Returns the stored response, or `None` if the key is unused or was given up by another request.
fn replay(
    record: Option<OutcomeRecord>,
    key: &IdempotencyKey,
) -> Result<Option<TransactionAnswer>, Failure> {
    let Some(OutcomeRecord { versionstamp, outcome, .. }) = record else { return Ok(None) };
    let is_same = key.fingerprint == outcome.fingerprint;
    if outcome.answer == GIVEN_UP {
        return if is_same { Err(ended()) } else { Ok(None) };
    }
    if !is_same {
        return Err(Failure::new(
            ErrorCode::IdempotencyMismatch,
            "the idempotency key was used for a different request; use a new one for each transaction",
        ));
    }

    // The record of a request without `returning` is only the list of its reads.
    let (reads, results) = match outcome.answer {
        serde_json::Value::Object(mut both) => {
            (both.remove("reads").unwrap_or_default(), both.remove("results").unwrap_or_default())
        }
        reads => (reads, serde_json::Value::Array(Vec::new())),
    };
    let unreadable = |_: serde_json::Error| {
        Failure::new(ErrorCode::Damaged, "the record of the idempotency id is unreadable")
    };
    Ok(Some(TransactionAnswer {
        version: versionstamp.version,
        versionstamp: Some(versionstamp),
        reads: serde_json::from_value(reads).map_err(unreadable)?,
        results: serde_json::from_value(results).map_err(unreadable)?,
    }))
}

/// Returns true if the cluster is read-only, and no client of an earlier epoch can still commit. A lookup that
/// begins now finds every attempt that has taken effect, and the attempts in flight are refused.
pub(super) async fn is_frozen(scoped: &Scoped<'_>) -> bool {
    let Ok(topology) = Box::pin(scoped.topology()).await else { return false };
    topology.backups().read_only.is_some_and(|switch| topology.epoch() > switch.last_epoch)
}

/// Maps a failure that occurs before the idempotency key is looked up. A temporary one does not rule out that an
/// earlier attempt has committed.
pub(super) fn before_lookup(key: Option<&IdempotencyKey>) -> impl Fn(Failure) -> Failure {
    move |failure| match key {
        Some(_) if spares_other_attempts(&failure.0) => outcome_unknown(failure),
        _ => failure,
    }
}
