//! A file of `etcdctl snapshot save` as the source of an import.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;

use plinth_api::leases::Ttl;
use plinth_etcd::KeyValue;
use plinth_etcd_snapshot::{Accounts, LeaseRecord, PastChange, Producer, Snapshot};

use super::source::{Source, SourceLease, Visitor};
use crate::connection::request::Refused;
use crate::output::progress::counted;
use crate::output::{FAILURE, note};
use crate::shared::input_file::InputFile;

pub(super) struct SnapshotFile {
    snapshot: Snapshot,
    name: String,
    prefix: Vec<u8>,
    omitted_leases: BTreeSet<i64>,
    /// The leases of the selected keys, if no others are wanted.
    own_leases: Option<BTreeSet<i64>>,
}

impl SnapshotFile {
    /// Checks the whole file.
    pub(super) fn open(file: InputFile, prefix: Vec<u8>) -> Result<SnapshotFile, Refused> {
        let name = file.name.clone();
        let snapshot = file.into_snapshot().map_err(|error| unreadable(&name, &error))?;

        let mut source = SnapshotFile {
            snapshot,
            name,
            prefix,
            omitted_leases: BTreeSet::new(),
            own_leases: None,
        };
        source.omit_unused_long_leases()?;
        Ok(source)
    }

    /// Nobody can revoke a lease in a file, so one that Plinth cannot hold is an obstacle only if a selected key has it.
    fn omit_unused_long_leases(&mut self) -> Result<(), Refused> {
        let mut ids = BTreeSet::new();
        self.leases(&mut |lease| {
            ids.extend((lease.ttl.unsigned_abs() > Ttl::LONGEST).then_some(lease.id));
            Ok(())
        })?;
        if ids.is_empty() {
            return Ok(());
        }

        self.keys(&mut |(pair, _)| {
            ids.remove(&pair.lease);
            Ok(())
        })?;
        if !ids.is_empty() {
            let (leases, limit) = (counted(ids.len() as u64, "lease"), Ttl::LONGEST);
            note!(
                "plinth: warning: leaving out {leases} with a TTL above {limit} s and no imported key"
            );
        }
        self.omitted_leases = ids;
        Ok(())
    }
}

fn unreadable(name: &str, error: &io::Error) -> Refused {
    Refused::new(FAILURE, format!("cannot import {name}: {error}"))
}

impl Source for SnapshotFile {
    fn revision(&self) -> i64 {
        self.snapshot.revision()
    }

    fn keys(&mut self, visit: Visitor<'_, (KeyValue, u64)>) -> Result<(), Refused> {
        let failed = |error: io::Error| unreadable(&self.name, &error);
        for (pair, index) in self.snapshot.keys().map_err(failed)?.zip(0_u64..) {
            let pair = pair.map_err(failed)?;
            if pair.key.starts_with(&self.prefix) {
                if let Some(leases) = &mut self.own_leases {
                    leases.insert(pair.lease);
                }
                visit((pair, index * 100 / self.snapshot.key_count()))?;
            }
        }
        Ok(())
    }

    fn leases(&mut self, visit: Visitor<'_, SourceLease>) -> Result<(), Refused> {
        let failed = |error: io::Error| unreadable(&self.name, &error);
        self.snapshot.leases().map_err(failed)?.try_for_each(|lease| {
            let LeaseRecord { id, ttl, remaining_ttl } = lease.map_err(failed)?;
            let is_foreign = self.own_leases.as_ref().is_some_and(|own| !own.contains(&id));
            if is_foreign || self.omitted_leases.contains(&id) {
                return Ok(());
            }
            visit(SourceLease {
                id,
                ttl,
                remaining: if remaining_ttl > 0 { remaining_ttl } else { ttl },
            })
        })
    }

    fn history(
        &mut self,
        visit: &mut dyn FnMut(PastChange),
    ) -> Result<Option<RangeInclusive<i64>>, Refused> {
        self.snapshot.history(visit).map_err(|error| unreadable(&self.name, &error))
    }

    fn omit_other_leases(&mut self) {
        self.own_leases = Some(BTreeSet::new());
    }

    fn has_changed(&mut self) -> Result<bool, Refused> {
        Ok(false)
    }

    fn latest_revision(&mut self) -> Result<i64, Refused> {
        Ok(self.revision())
    }

    fn producer(&self) -> Producer {
        self.snapshot.producer()
    }

    fn is_protected(&self) -> bool {
        self.snapshot.accounts().is_enabled
    }

    fn accounts(&mut self) -> Result<Option<Accounts>, Refused> {
        Ok(Some(self.snapshot.accounts().clone()))
    }
}
