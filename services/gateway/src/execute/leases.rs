//! Grants, renews, shows and revokes leases.
//!
//! Only its owner and administrators may use a lease. A lease without an owner is available to anyone who knows its
//! id. In both cases the caller's grants decide which of its keys are listed and whether they may be removed.

use std::collections::BTreeSet;

use plinth_api::ErrorCode;
use plinth_api::gateway::Action;
use plinth_api::leases::{KeyLease, LeaseAnswer, LeaseId, LeaseStatus, Ttl};
use plinth_client::Transaction;
use plinth_service::Failure;
use plinth_system_config::{Feature, Permission};
use plinth_types::{Key, KeyRange};

use super::engine::Scoped;
use super::operations::BodyError;
use super::writes::before_lookup;
use crate::request::{IdempotencyKey, failed, outcome_unknown};

fn ended(id: LeaseId) -> Failure {
    let detail = format!("there is no lease {id}: it has expired or been revoked");
    Failure::new(ErrorCode::NotFound, detail)
}

impl Scoped<'_> {
    pub(crate) async fn grant_lease(
        &self,
        ttl: Ttl,
        key: Option<&IdempotencyKey>,
    ) -> Result<LeaseAnswer, Failure> {
        self.principal.may_somewhere(Permission::Write)?;
        self.principal.may_store()?;
        self.require_lease_level()?;
        if let Some(topology) = self.engine.database.topology() {
            let level = topology.live.recorded.config.format_level;
            ttl.check_level(level).map_err(|problem| Failure::from(*problem))?;
        }
        self.engine.expiry.admit(1).await.map_err(failed).map_err(before_lookup(key))?;
        let lease = key.map_or_else(|| self.new_lease(), |key| self.claim(key.lease()));
        let granted =
            self.engine.database.run(self.engine.deadline, async |transaction: Transaction| {
                if let Some(key) = key {
                    let lookup = self.look_up(&transaction, key).await?;
                    if let Some(earlier) = lookup.earlier {
                        return Ok((transaction, earlier.versionstamp));
                    }
                    lookup.record(&transaction, &[])?;
                }
                transaction.grant_lease(lease, ttl)?;
                Ok::<_, BodyError>((transaction, None))
            });
        let granted = granted.await.map_err(Failure::from);
        let (transaction, earlier) =
            if key.is_some() { granted.map_err(outcome_unknown)? } else { granted? };
        self.engine.expiry.granted();
        Ok(LeaseAnswer {
            lease,
            ttl,
            version: earlier.or(transaction.versionstamp()).unwrap_or_default().version,
        })
    }

    pub(crate) async fn renew_lease(&self, id: LeaseId) -> Result<LeaseAnswer, Failure> {
        self.authorize_lease(Permission::Write, id)?;
        self.require_lease_level()?;
        let renewed =
            self.engine.database.run(self.engine.deadline, async |transaction: Transaction| {
                let ttl = transaction.renew_lease(id).await?.ok_or_else(|| ended(id))?;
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
        &self,
        id: LeaseId,
        after: Option<Key>,
    ) -> Result<LeaseStatus, Failure> {
        self.authorize_lease(Permission::Read, id)?;
        let read =
            self.engine.database.run(self.engine.deadline, async |transaction: Transaction| {
                let lease = transaction.lease(id).await?.ok_or_else(|| ended(id))?;
                let mut rest = KeyRange::user_keys();
                rest.from = after.as_ref().map(Key::successor).unwrap_or_default();
                loop {
                    let (mut keys, more) = transaction.keys_of_lease_in(id, &rest).await?;
                    rest.from = keys.last().map(Key::successor).unwrap_or_default();
                    keys.retain(|key| self.authorize_read(&KeyRange::single(key)).is_ok());
                    if !more || !keys.is_empty() {
                        let (ttl, renewed) = (lease.ttl, lease.renewed.version);
                        return Ok::<_, BodyError>(LeaseStatus {
                            lease: id,
                            ttl,
                            renewed,
                            keys,
                            more,
                        });
                    }
                }
            });
        Ok(read.await?)
    }

    /// Ends a lease and removes its keys, provided that the caller may write all of them.
    pub(crate) async fn revoke_lease(&self, id: LeaseId) -> Result<(), Failure> {
        self.authorize_lease(Permission::Write, id)?;
        let (database, within) = (&self.engine.database, self.engine.deadline);
        let checked = database.run(within, async |transaction: Transaction| {
            for range in self.principal.unwritable() {
                if !transaction.keys_of_lease_in(id, &range).await?.0.is_empty() {
                    let detail = format!("lease {id} has keys outside your write grants");
                    return Err(BodyError::from(Failure::new(ErrorCode::Forbidden, detail)));
                }
            }
            Ok(())
        });
        checked.await?;
        if database.revoke_lease(id, within).await.map_err(failed)? {
            Ok(())
        } else {
            Err(ended(id))
        }
    }

    /// Refuses to attach keys to leases that have ended or belong to another user.
    pub(super) async fn check_leases(
        &self,
        transaction: &Transaction,
        actions: &[Action],
    ) -> Result<(), BodyError> {
        let mut checked = BTreeSet::new();
        for action in actions {
            let Action::SetLeased(_, _, lease) = action else { continue };
            self.require_lease_level()?;
            if let KeyLease::Granted(id) = *lease
                && checked.insert(id)
            {
                self.authorize_lease(Permission::Write, id)?;
                Box::pin(transaction.lease(id)).await?.ok_or_else(|| ended(id))?;
            }
        }
        Ok(())
    }

    /// Draws a random lease id that belongs to the caller.
    pub(super) fn new_lease(&self) -> LeaseId {
        self.claim(LeaseId(self.engine.context.runtime().random_u128()))
    }

    fn claim(&self, id: LeaseId) -> LeaseId {
        self.principal.owner().map_or(id, |owner| owner.claim(id))
    }

    fn authorize_lease(&self, permission: Permission, id: LeaseId) -> Result<(), Failure> {
        self.principal.may_somewhere(permission)?;
        // A user is authenticated only once the topology is known.
        let topology = self.engine.database.topology();
        self.principal.may_use_lease(
            id,
            topology.iter().flat_map(|now| now.live.recorded.config.users.keys()),
        )
    }

    /// Refuses leases while some storages may not support them.
    fn require_lease_level(&self) -> Result<(), Failure> {
        self.engine
            .database
            .require(Feature::Leases)
            .map_err(|error| plinth_api::Problem::from(error).into())
    }
}
