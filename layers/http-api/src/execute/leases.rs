//! Grants leases with an idempotency key, and checks the leases of a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use plinth_api::ErrorCode;
use plinth_api::gateway::Action;
use plinth_api::leases::{KeyLease, LeaseAnswer, LeaseId, Ttl};
use plinth_api::storage::READ_BATCH_KEYS;
use plinth_data::Isolation;
use plinth_data::engine::Scoped;
use plinth_data::errors::BodyError;
use plinth_data::lease_requests::{Grant, grant_unless};
use plinth_data::leases::{authorize_attachments, authorize_lease, claim, ended, new_lease};
use plinth_data::transaction::Transaction;
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::Key;

use super::idempotency::{is_frozen, look_up};
use crate::request::{IdempotencyKey, outcome_unknown};

pub(crate) async fn grant_lease(
    scoped: &Scoped<'_>,
    ttl: Ttl,
    key: Option<&IdempotencyKey>,
    client: Option<SocketAddr>,
) -> Result<LeaseAnswer, Failure> {
    let lease = key.map_or_else(|| new_lease(scoped), |key| claim(scoped, key.lease()));
    let was_frozen = key.is_some() && is_frozen(scoped).await;
    let granted = grant_unless(scoped, lease, ttl, client, |transaction| async move {
        let Some(key) = key else { return Ok(None) };
        let lookup = look_up(scoped, &transaction, key).await?;
        if lookup.earlier.is_none() {
            lookup.record(&transaction, &[], &[])?;
        }
        Ok(lookup.earlier.map(|earlier| earlier.version))
    });

    match granted.await {
        Ok(Grant::Made(version) | Grant::Prevented(version)) => {
            Ok(LeaseAnswer { lease, ttl, version })
        }
        // Only a commit is refused as read-only, so the lookup has found no earlier grant.
        Err(failure) if was_frozen && failure.0.is_read_only() => Err(failure),
        // A quota refuses only after the lookup, and a caller must learn that it is full.
        Err(failure) if key.is_some() && failure.0.code != ErrorCode::LimitExceeded => {
            Err(outcome_unknown(failure))
        }
        Err(failure) => Err(failure),
    }
}

/// Refuses to attach keys to leases that have ended or belong to another user. An interactive
/// transaction learns this at its step, and not at its commit. Returns the leases that keys keep.
pub(super) async fn check_leases(
    scoped: &Scoped<'_>,
    transaction: &Transaction<'_>,
    actions: &[Action],
) -> Result<BTreeMap<Key, LeaseId>, BodyError> {
    let (mut checked, mut keeping) = (BTreeSet::new(), Vec::new());
    for action in actions {
        if let Action::SetLeased(key, _, KeyLease::Kept) = action {
            keeping.push(key.clone());
        }
        if let Action::SetLeased(_, _, KeyLease::Granted(id)) = *action
            && checked.insert(id)
        {
            authorize_lease(scoped, Permission::Write, id)?;
            if !Box::pin(transaction.has_lease(id)).await? {
                return Err(ended(id).into());
            }
            Box::pin(authorize_attachments(scoped, &[id])).await?;
        }
    }

    if keeping.is_empty() {
        return Ok(BTreeMap::new());
    }
    Box::pin(present_leases(transaction, &keeping)).await
}

/// Returns the leases of those keys that have one. Fails if a key is gone, because an update would
/// otherwise bring an expired registration back for good.
async fn present_leases(
    transaction: &Transaction<'_>,
    keys: &[Key],
) -> Result<BTreeMap<Key, LeaseId>, BodyError> {
    let gone = |key: &Key| {
        let detail = format!("there is no key {key} whose lease could be kept");
        BodyError::from(Failure::new(ErrorCode::KeyNotFound, detail))
    };

    let buffered = transaction.buffered_leases(keys);
    let (mut leases, mut checked) = (BTreeMap::new(), BTreeSet::new());
    for batch in keys.chunks(READ_BATCH_KEYS) {
        let rows = transaction.get_rows(batch, Isolation::Serializable, 0).await?;
        for (key, row) in batch.iter().zip(rows) {
            let Some(row) = row else { return Err(gone(key)) };

            // An earlier step of an interactive transaction has chosen and checked this lease.
            if let Some(lease) = buffered.get(key) {
                leases.extend(lease.map(|id| (key.clone(), id)));
                continue;
            }

            // After an earlier step's atomic operation, the row has no version and shows no lease.
            let lease = match row.changed {
                Some(_) => row.lease,
                None => transaction.stored_lease(key).await?,
            };
            let Some(id) = lease else { continue };

            // A large lease ends before its last keys are removed.
            if checked.insert(id) && !transaction.has_lease(id).await? {
                return Err(gone(key));
            }
            leases.insert(key.clone(), id);
        }
    }
    Ok(leases)
}
