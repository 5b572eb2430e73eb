//! A running etcd as the source of an import.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use plinth_etcd::KeyValue;
use plinth_etcd_snapshot::{Accounts, PastChange, history_of};

use super::client::Client;
use super::source::{Source, SourceLease, Visitor};
use crate::commands::import::flags::EtcdSourceArgs;
use crate::connection::request::Refused;

pub(super) struct LiveEtcd {
    client: Client,
    revision: i64,
    has_credentials: bool,
    /// The number of keys by lease id, which is 0 for keys without a lease.
    keys_by_lease: BTreeMap<i64, u64>,
    /// The leases of the keys, and those without keys.
    leases: BTreeSet<i64>,
}

impl LiveEtcd {
    /// Selects etcd's latest revision.
    pub(super) fn connect(args: &EtcdSourceArgs, prefix: &[u8]) -> Result<LiveEtcd, Refused> {
        let mut client = Client::new(args, prefix)?;
        Ok(LiveEtcd {
            revision: client.revision()?,
            // Without the list, the scan still finds the leases of the imported keys.
            leases: client.lease_ids()?.into_iter().flatten().collect(),
            has_credentials: args.etcd_user.is_some() || args.etcd_cert.is_some(),
            keys_by_lease: BTreeMap::new(),
            client,
        })
    }
}

impl Source for LiveEtcd {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn keys(&mut self, visit: Visitor<'_, (KeyValue, u64)>) -> Result<(), Refused> {
        self.keys_by_lease.clear();
        self.client.scan(self.revision, true, |pair, percent| {
            *self.keys_by_lease.entry(pair.lease).or_default() += 1;
            visit((pair, percent))
        })?;

        self.leases.extend(self.keys_by_lease.keys().filter(|id| **id != 0));
        Ok(())
    }

    fn leases(&mut self, visit: Visitor<'_, SourceLease>) -> Result<(), Refused> {
        self.leases.iter().try_for_each(|&id| {
            let lease = self.client.lease(id)?;
            // etcd rounds the remaining time down, and a lease must not expire early.
            visit(SourceLease {
                id,
                ttl: lease.granted_ttl,
                remaining: lease.ttl.saturating_add(1),
            })
        })
    }

    /// A watch of the past would need no role `root`, but etcd loads its whole history into memory for every thousand revisions
    /// that it sends.
    fn history(
        &mut self,
        visit: &mut dyn FnMut(PastChange),
    ) -> Result<Option<RangeInclusive<i64>>, Refused> {
        self.client.read_snapshot(|file| history_of(file, visit))
    }

    fn omit_other_leases(&mut self) {
        self.leases.clear();
    }

    /// Looks for a key that was written, or deleted other than with its lease. etcd's revision alone does not show that,
    /// because expiry raises it too.
    fn has_changed(&mut self) -> Result<bool, Refused> {
        let latest = self.client.revision()?;
        if latest == self.revision {
            return Ok(false);
        }

        let (mut is_written, mut keys_by_lease) = (false, BTreeMap::<i64, u64>::new());
        self.client.scan(latest, false, |pair, _| {
            is_written |= pair.mod_revision > self.revision;
            *keys_by_lease.entry(pair.lease).or_default() += 1;
            Ok(())
        })?;
        if is_written {
            return Ok(true);
        }

        for (id, keys) in &self.keys_by_lease {
            // The keys of a lease that has ended expire in the cluster too.
            if keys_by_lease.get(id) != Some(keys)
                && (*id == 0 || self.client.lease(*id)?.granted_ttl > 0)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn latest_revision(&mut self) -> Result<i64, Refused> {
        self.client.revision()
    }

    /// AuthStatus would miss an etcd that requires only certificates, and etcd 3.4 lacks that call.
    fn is_protected(&self) -> bool {
        self.has_credentials
    }

    fn accounts(&mut self) -> Result<Option<Accounts>, Refused> {
        self.client.accounts()
    }
}
