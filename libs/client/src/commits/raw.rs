//! The commits of restores and imports, which write rows as they are stored, with their leases.

use plinth_api::commit_proxy::{StampPart, StampPlace};
use plinth_api::leases::{LeaseId, Ttl};
use plinth_expiry::leases::rows::{self, Due, Lease};
use plinth_types::{KEY_LIMIT, Key, KeyRange, Mutation, Row, Value, Versionstamp};

/// A commit of rows as they are stored.
#[derive(Clone, Debug, Default)]
pub struct RawCommit {
    /// The ranges that it conflicts with.
    pub reads: Vec<KeyRange>,
    /// Its mutations. Only append to them, because versionstamps refer to them by position.
    pub mutations: Vec<Mutation>,
    pub(crate) stamps: Vec<StampPlace>,
}

impl RawCommit {
    /// Grants a lease, which begins with the commit.
    pub fn grant_lease(&mut self, id: LeaseId, ttl: Ttl) {
        self.resume_lease(id, ttl, ttl);
    }

    /// Grants a lease that lasts for `remaining`, and for `ttl` after each renewal.
    pub fn resume_lease(&mut self, id: LeaseId, ttl: Ttl, remaining: Ttl) {
        let lease = Lease { ttl: remaining, renewed: Versionstamp::default() };
        let mut record = lease.to_value().as_bytes().to_vec();
        if ttl != remaining {
            record.extend(ttl.seconds().to_be_bytes());
        }
        self.mutations.push(rows::lower_least_ttl(remaining));
        for (key, value, part, offset) in [
            (rows::record_key(id), record.into(), StampPart::Value, 0),
            (Due { id, lease }.key(), Value::default(), StampPart::Key, Due::STAMP_OFFSET as u32),
        ] {
            self.stamps.push(StampPlace { mutation: self.mutations.len() as u32, part, offset });
            self.mutations.push(Mutation::Set { key, value });
        }
    }

    /// Removes a lease with this record, and leaves its keys alone.
    pub fn forget_lease(&mut self, id: LeaseId, lease: Lease) {
        let keys = [rows::record_key(id), Due { id, lease }.key()];
        self.mutations.extend(keys.map(|key| Mutation::Clear { key }));
    }

    /// Removes a key from the list of a lease that it no longer has.
    pub fn detach(&mut self, key: &Key, id: LeaseId) {
        self.mutations.push(Mutation::Clear { key: rows::listing_key(id, key) });
    }

    /// Sets a key to the commit's versionstamp, which the leases that it grants have too.
    pub fn set_to_versionstamp(&mut self, key: Key) {
        let mutation = self.mutations.len() as u32;
        self.stamps.push(StampPlace { mutation, part: StampPart::Value, offset: 0 });
        self.mutations.push(Mutation::Set { key, value: vec![0_u8; Versionstamp::LENGTH].into() });
    }

    /// Sets a key. If it gets a lease, the commit must grant that lease or conflict with its end.
    pub fn set(&mut self, key: Key, value: Value, lease: Option<LeaseId>) {
        self.mutations.push(Mutation::Set { key: key.clone(), value });
        // The lease must follow the value, because setting a key drops its lease.
        self.attach(&key, lease);
    }

    /// Writes a row with its header, as [`Mutation::restore`] does, and makes the key's lease agree with it. If the row
    /// has a lease, the commit must grant that lease or conflict with its end.
    pub fn restore_row(&mut self, key: Key, row: Row) {
        let lease = row.lease;
        self.mutations.push(Mutation::restore(key.clone(), row));

        // The longest keys cannot have a lease row, and a commit that names one is refused.
        let lease_row = key.lease_row();
        if lease.is_none() && lease_row.0.len() <= KEY_LIMIT {
            self.mutations.push(Mutation::Clear { key: lease_row });
        }
        self.attach(&key, lease);
    }

    fn attach(&mut self, key: &Key, lease: Option<LeaseId>) {
        if let Some(id) = lease {
            self.mutations.extend([
                Mutation::Set { key: rows::listing_key(id, key), value: Value::default() },
                Mutation::Set { key: key.lease_row(), value: id.to_value() },
            ]);
        }
    }
}
