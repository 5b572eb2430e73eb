//! Grants, renews and shows leases.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use plinth_api::ErrorCode;
use plinth_api::gateway::Action;
use plinth_api::leases::{KeyLease, LeaseAnswer, LeaseId, LeaseStatus, Ttl};
use plinth_client::{ClientError, Transaction};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange, Version};
use tokio::time::Instant;

use super::idempotency::{before_lookup, look_up};
use crate::core::engine::Scoped;
use crate::core::leases::{
    RenewalCheck, authorize_attachment, authorize_lease, check_renewals, claim, ended,
    forget_holder, keys_refused, new_lease, refused_renewals,
};
use crate::core::renewals::Renewal;
use crate::errors::{BodyError, failed};
use crate::http::request::{IdempotencyKey, outcome_unknown};

pub(crate) async fn grant_lease(
    scoped: &Scoped<'_>,
    ttl: Ttl,
    key: Option<&IdempotencyKey>,
    client: Option<SocketAddr>,
) -> Result<LeaseAnswer, Failure> {
    scoped.principal().may_somewhere(Permission::Write)?;
    let charge = match scoped.principal().quota() {
        Some(quota) => {
            let charged = Box::pin(quota.charge_lease(scoped.deadline())).await;
            Some(charged.map_err(before_lookup(key))?)
        }
        None => None,
    };

    scoped.expiry().admit(1).await.map_err(failed).map_err(before_lookup(key))?;
    let lease = key.map_or_else(|| new_lease(scoped), |key| claim(scoped, key.lease()));
    let granted = scoped.database().run(scoped.deadline(), async |transaction: Transaction| {
        if let Some(key) = key {
            let lookup = look_up(scoped, &transaction, key).await?;
            if let Some(earlier) = lookup.earlier {
                return Ok((transaction, earlier.versionstamp));
            }
            lookup.record(&transaction, &[])?;
        }
        if let Some(charge) = &charge {
            transaction.observe(charge);
        }
        transaction.grant_lease(lease, ttl)?;
        if let Some(client) = client {
            transaction.set_lease_origin(lease, client)?;
        }
        Ok::<_, BodyError>((transaction, None))
    });
    let granted = granted.await.map_err(Failure::from);
    let (transaction, earlier) =
        if key.is_some() { granted.map_err(outcome_unknown)? } else { granted? };
    scoped.expiry().granted();
    if earlier.is_none() {
        scoped.renewals().granted(&transaction, lease, ttl);
    }
    Ok(LeaseAnswer {
        lease,
        ttl,
        version: earlier.or(transaction.versionstamp()).unwrap_or_default().version,
    })
}

pub(crate) async fn renew_lease(scoped: &Scoped<'_>, id: LeaseId) -> Result<LeaseAnswer, Failure> {
    authorize_lease(scoped, Permission::Write, id)?;

    let began = Instant::now();
    let RenewalCheck { refused, undecided } = check_renewals(scoped, &[id]).await?;
    if !refused.is_empty() || !refused_renewals(scoped, &undecided).await?.is_empty() {
        return Err(keys_refused(Permission::Write));
    }

    let renewals = scoped.renewals().renew(vec![id], None, false).await?;
    if let Some(Renewal { ttl, version, .. }) = renewals.and_then(|mut it| it.pop()).flatten() {
        return Ok(LeaseAnswer { lease: id, ttl, version });
    }

    // The lease is missing or ending, or a recovery has come in between.
    let left = scoped.deadline().saturating_sub(began.elapsed());
    let renewed = scoped.database().run(left, async |transaction: Transaction| {
        let Some(ttl) = transaction.renew_lease(id).await? else {
            forget_holder(scoped, &[id]);
            return Err(ended(id).into());
        };
        Ok::<_, BodyError>((transaction, ttl))
    });
    let (transaction, ttl) = renewed.await?;
    Ok(LeaseAnswer {
        lease: id,
        ttl,
        version: transaction.versionstamp().unwrap_or_default().version,
    })
}

/// Returns a lease with a page of the keys that the caller may read. The page is empty only if it is the last.
pub(crate) async fn lease(
    scoped: &Scoped<'_>,
    id: LeaseId,
    after: Option<Key>,
    at: Option<Version>,
) -> Result<LeaseStatus, Failure> {
    authorize_lease(scoped, Permission::Read, id)?;
    scoped.may_read_at(&KeyRange::user_keys(), at)?;

    let read = scoped.database().run(scoped.deadline(), async |transaction: Transaction| {
        if let Some(version) = at {
            transaction.set_read_version(version);
        }
        match (read_page(scoped, &transaction, id, after.as_ref()).await, at) {
            // Another attempt would read at the same version.
            (Err(BodyError::Client(ClientError::TooOld)), Some(version)) => {
                let detail = format!(
                    "version {version} is too old, because leases have no history; begin again \
                     at a new version"
                );
                Err(BodyError::Failure(Failure::new(ErrorCode::HistoryGone, detail)))
            }
            (page, _) => page,
        }
    });
    Ok(read.await?)
}

async fn read_page(
    scoped: &Scoped<'_>,
    transaction: &Transaction,
    id: LeaseId,
    after: Option<&Key>,
) -> Result<LeaseStatus, BodyError> {
    let lease = transaction.lease(id).await?.ok_or_else(|| ended(id))?;
    let version = transaction.read_version().await?;
    let lease = scoped.database().last_renewal(id, lease, version, scoped.deadline()).await?;

    let mut rest = KeyRange::user_keys();
    rest.from = after.map(Key::successor).unwrap_or_default();
    loop {
        let (mut keys, more) = transaction.keys_of_lease_in(id, &rest).await?;
        rest.from = keys.last().map(Key::successor).unwrap_or_default();
        keys.retain(|key| scoped.authorize_read(&KeyRange::single(key)).is_ok());
        if !more || !keys.is_empty() {
            let (ttl, renewed) = (lease.ttl, lease.renewed.version);
            return Ok(LeaseStatus { lease: id, ttl, renewed, keys, more });
        }
    }
}

/// Refuses to attach keys to leases that have ended or belong to another user.
pub(super) async fn check_leases(
    scoped: &Scoped<'_>,
    transaction: &Transaction,
    actions: &[Action],
) -> Result<(), BodyError> {
    let mut checked = BTreeSet::new();
    for action in actions {
        if let Action::SetLeased(_, _, KeyLease::Granted(id)) = *action
            && checked.insert(id)
        {
            authorize_lease(scoped, Permission::Write, id)?;
            Box::pin(transaction.lease(id)).await?.ok_or_else(|| ended(id))?;
            authorize_attachment(scoped, id).await?;
        }
    }
    Ok(())
}
