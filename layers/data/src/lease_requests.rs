//! Grants, renews and shows one lease.

use std::net::SocketAddr;

use plinth_access::errors::failed;
use plinth_api::ErrorCode;
use plinth_api::leases::{LeaseAnswer, LeaseId, LeaseStatus, Ttl};
use plinth_client::{ClientError, FirstRead};
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange, Version};
use tokio::time::Instant;

use super::engine::Scoped;
use super::errors::BodyError;
use super::leases::{
    RenewalCheck, authorize_lease, check_renewals, ended, forget_holder, keys_refused,
    refused_renewals,
};
use super::renewals::Renewal;
use super::transaction::{Committed, Transaction};

/// The outcome of [`grant_unless`].
pub enum Grant<T> {
    /// The lease was granted at this version.
    Made(Version),
    /// No lease was granted, because the caller's check has returned this value.
    Prevented(T),
}

/// Grants a lease, unless `obstacle` finds a reason against that in the same transaction.
pub async fn grant_unless<'s, T, F, Fut>(
    scoped: &'s Scoped<'_>,
    id: LeaseId,
    ttl: Ttl,
    client: Option<SocketAddr>,
    obstacle: F,
) -> Result<Grant<T>, Failure>
where
    F: Fn(Transaction<'s>) -> Fut,
    Fut: Future<Output = Result<Option<T>, BodyError>>,
{
    scoped.principal().may_somewhere(Permission::Write)?;
    scoped.expiry().admit(1).await.map_err(failed)?;

    let obstacle = &obstacle;
    let granted = scoped.transact(FirstRead::Latest, scoped.deadline(), |transaction| async move {
        let found = obstacle(transaction.clone()).await?;
        if found.is_none() {
            transaction.grant_lease(id, ttl)?;
            if let Some(client) = client {
                transaction.unchecked.set_lease_origin(id, client)?;
            }
        }
        Ok(found)
    });
    let Committed { value, versionstamp } = granted.await?;

    scoped.expiry().granted();
    if let Some(found) = value {
        return Ok(Grant::Prevented(found));
    }
    let stamp = versionstamp.unwrap_or_default();
    scoped.renewals().granted(id, ttl, stamp);
    Ok(Grant::Made(stamp.version))
}

/// Restarts a lease's TTL, provided that the caller may write all its keys.
pub async fn renew_lease(scoped: &Scoped<'_>, id: LeaseId) -> Result<LeaseAnswer, Failure> {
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
    let renewed = scoped.database().run(left, async |transaction: plinth_client::Transaction| {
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
pub async fn show_lease(
    scoped: &Scoped<'_>,
    id: LeaseId,
    after: Option<Key>,
    at: Option<Version>,
) -> Result<LeaseStatus, Failure> {
    authorize_lease(scoped, Permission::Read, id)?;
    scoped.check_history(&KeyRange::user_keys(), at)?;

    let read = scoped.database().run(
        scoped.deadline(),
        async |transaction: plinth_client::Transaction| {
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
        },
    );
    Ok(read.await?)
}

async fn read_page(
    scoped: &Scoped<'_>,
    transaction: &plinth_client::Transaction,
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
