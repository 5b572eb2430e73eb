//! The keys that a backup has at the restored version, in order, with their leases and under their new names.

use plinth_client::{LEASED_KEY_LIMIT, Lease};
use plinth_system_config::backup::Target;
use plinth_types::{KEY_LIMIT, Key, KeyRange, Value};

use super::Restoring;
use super::difference::Row;
use super::mapping::{bad_name, moved};
use super::merge::Merged;
use super::snapshot::Snapshot;
use super::stage::{self, Section};
use crate::Error;
use crate::jobs::env::Env;

/// The snapshot in the bucket, and the staged layers above it.
pub(super) struct Source<'a> {
    pub(super) env: &'a Env,
    pub(super) snapshot: Snapshot<'a>,
    pub(super) target: &'a Target,
}

impl<'a> Source<'a> {
    /// Returns the rows of a section from a key on.
    pub(super) async fn section(
        &mut self,
        job: &Restoring,
        section: Section,
        from: Key,
    ) -> Result<Merged<'a>, Error> {
        let whole = section.range(self.target);
        let range = KeyRange { from: from.max(whole.from), ..whole };
        let mut layers = Vec::new();
        if !range.is_empty() {
            layers.push(self.snapshot.rows(&range).await?);
            layers.extend(stage::layers(self.env, job, section));
        }
        Merged::new(layers, range.from).await
    }

    /// Returns the selected keys whose new names are `from` or later.
    pub(super) async fn rows(&mut self, job: &Restoring, from: &Key) -> Result<Rows<'a>, Error> {
        let from = moved(from, &self.target.into, &self.target.prefix);
        let mut leases = self.section(job, Section::KeyLeases, from.lease_row()).await?;
        let (lease, keys) = (leases.next().await?, self.section(job, Section::Keys, from).await?);
        Ok(Rows { keys, leases, lease, target: self.target })
    }
}

pub(super) struct Rows<'a> {
    keys: Merged<'a>,
    leases: Merged<'a>,
    /// The first lease row that is not before the last key's.
    lease: Option<(Key, Value)>,
    target: &'a Target,
}

impl Rows<'_> {
    pub(super) async fn next(&mut self) -> Result<Option<Row>, Error> {
        let Some((key, value, mut lease)) = self.keys.next_with_lease().await? else {
            return Ok(None);
        };

        // A key that was leased below format level 13 may have its lease only in its lease row.
        if self.lease.is_some() {
            let row = key.lease_row();
            while let Some((other, id)) = self.lease.take_if(|(other, _)| *other <= row) {
                if other == row {
                    lease = Lease::id_in(id.as_bytes());
                }
                self.lease = self.leases.next().await?;
            }
        }

        let key = moved(&key, &self.target.prefix, &self.target.into);
        let limit = if lease.is_some() { LEASED_KEY_LIMIT } else { KEY_LIMIT };
        if key.0.len() > limit || key.is_system() {
            return Err(bad_name());
        }
        Ok(Some(Row { key, value, lease }))
    }
}
