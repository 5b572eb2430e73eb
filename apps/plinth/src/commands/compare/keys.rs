//! Compares keys, with one page of each store in memory.
//!
//! The cluster's page comes first, and bounds the range that is read from etcd, which counts the whole range of each request.
//! etcd is read at a revision that depends on the cluster:
//!
//! | the cluster | etcd's revision | if etcd has compacted it |
//! |---|---|---|
//! | follows etcd | the one that the page names, once that has reached etcd's at the start | the rest of the page is read again, at the cluster's next revision |
//! | has imported a revision that the user names | that one | the latest, in which changed and deleted keys prove nothing |
//! | any other | the latest | |

use std::collections::{BTreeSet, VecDeque};

use plinth_api::import::ImportedKey;
use plinth_api::import::comparison::{ComparedKeys, Difference, DifferenceKind, KeysQuery};
use plinth_etcd::KeyValue;
use plinth_follow::pages::{FIRST_PAGE_KEYS, next_page_keys};
use plinth_types::Key;

use super::report::Report;
use super::stores::{CatchUp, Stores};
use crate::commands::import::etcd::client::Client;
use crate::connection::request::Refused;
use crate::output::escapes::escape;
use crate::output::progress::{Progress, counted};
use crate::output::{ErrorKind, USAGE};

/// The revision with which a request to etcd selects the latest.
const LATEST: i64 = 0;

/// The facts that the keys reveal about the cluster.
#[derive(Default)]
pub(super) struct KeyFacts {
    pub(super) is_following: bool,
    pub(super) is_tenant: bool,
    /// The leases of the keys, if only a prefix is compared.
    pub(super) leases: BTreeSet<i64>,
}

pub(super) struct KeyComparison {
    /// All keys before `from` have been compared.
    position: KeysQuery,
    /// The revision that the user has named.
    named_revision: Option<i64>,
    is_named_revision_compacted: bool,
    /// The keys that could not be compared because of that.
    undecided: u64,
    facts: KeyFacts,
}

impl KeyComparison {
    pub(super) fn new(prefix: &Key, named_revision: Option<i64>) -> KeyComparison {
        KeyComparison {
            position: KeysQuery { prefix: prefix.clone(), from: prefix.clone() },
            named_revision,
            is_named_revision_compacted: false,
            undecided: 0,
            facts: KeyFacts::default(),
        }
    }

    pub(super) fn run(
        mut self,
        stores: &mut Stores<'_>,
        report: &mut Report,
    ) -> Result<KeyFacts, Refused> {
        let mut progress = Progress::new(true);
        let mut catch_up = None;
        let at_start = stores.etcd(Client::revision)?;
        loop {
            let page: ComparedKeys = stores.cluster("keys", &self.position)?;
            self.facts.is_following |= page.followed_revision.is_some();
            self.facts.is_tenant = page.is_tenant;
            let (revision, next) = (self.etcd_revision(&page)?, page.next.clone());

            // A follower that is stuck equals etcd's past, which proves nothing about its present.
            let is_behind = page.followed_revision.is_some() && revision < at_start;
            if !is_behind && self.compare_page(stores, page, revision, report)? {
                let Some(next) = next else { break };
                self.position.from = next;
                catch_up = None;
            } else if !self.facts.is_following {
                self.is_named_revision_compacted = true;
            } else if !catch_up.get_or_insert_with(|| CatchUp::begin(true)).wait() {
                let message = format!(
                    "the cluster stays at revision {revision}, behind etcd; see `plinth status`"
                );
                return Err(Refused::of_kind(ErrorKind::Unavailable, message));
            }
            progress.show(None, || format!("compared {}", counted(report.compared.keys, "key")));
        }

        if self.undecided > 0 {
            let keys = counted(self.undecided, "key");
            report.add_gap(&format!(
                "etcd has compacted --revision, and changed or deleted {keys} since"
            ));
        }
        Ok(self.facts)
    }

    fn etcd_revision(&self, page: &ComparedKeys) -> Result<i64, Refused> {
        match (page.followed_revision, self.named_revision) {
            (Some(_), Some(_)) => {
                let message = "--revision does not apply to a cluster that follows etcd";
                Err(Refused::new(USAGE, message.to_owned()))
            }
            (Some(followed), None) => Ok(followed.0.cast_signed()),
            (None, Some(named)) if !self.is_named_revision_compacted => Ok(named),
            (None, _) => Ok(LATEST),
        }
    }

    /// Compares the keys that a page covers. Returns false if etcd has compacted the revision before the page's end.
    fn compare_page(
        &mut self,
        stores: &mut Stores<'_>,
        page: ComparedKeys,
        revision: i64,
        report: &mut Report,
    ) -> Result<bool, Refused> {
        // If the stores agree, one request suffices.
        let mut limit = page.keys.len().max(FIRST_PAGE_KEYS);
        let mut own = VecDeque::from(page.keys);
        loop {
            let (from, to) = (&self.position.from, page.next.as_ref());
            let Some(theirs) = stores.etcd(|etcd| etcd.page(from, to, revision, limit))? else {
                return Ok(false);
            };
            limit = next_page_keys(&theirs);

            for pair in &theirs.kvs {
                while let Some(extra) = own.pop_front_if(|next| next.key.0 < pair.key) {
                    self.compare_key(None, Some(&extra), report);
                }
                let same = own.pop_front_if(|next| next.key.0 == pair.key);
                self.compare_key(Some(pair), same.as_ref(), report);
            }
            match theirs.kvs.last() {
                Some(last) if theirs.more => self.position.from = Key(last.key.clone()).successor(),
                _ => break,
            }
        }

        for extra in &own {
            self.compare_key(None, Some(extra), report);
        }
        Ok(true)
    }

    fn compare_key(
        &mut self,
        etcd: Option<&KeyValue>,
        own: Option<&ImportedKey>,
        report: &mut Report,
    ) {
        if self.is_named_revision_compacted
            && etcd.is_none_or(|pair| Some(pair.mod_revision) > self.named_revision)
        {
            // A key that etcd has created since is rightly missing.
            let is_new = etcd.is_some_and(|pair| Some(pair.create_revision) > self.named_revision);
            if own.is_some() || !is_new {
                self.undecided += 1;
            }
            return;
        }

        if let Some(pair) = etcd
            && pair.lease != 0
            && !self.position.prefix.as_bytes().is_empty()
        {
            self.facts.leases.insert(pair.lease);
        }
        report.compared.keys += 1;
        report.extend(first_difference(etcd, own, self.facts.is_tenant));
    }
}

/// Returns the most telling difference between two stores' rows of one key.
fn first_difference(
    etcd: Option<&KeyValue>,
    own: Option<&ImportedKey>,
    is_tenant: bool,
) -> Option<Difference> {
    let key = etcd.map(|pair| &pair.key).or(own.map(|row| &row.key.0))?;
    let (kind, name) = (DifferenceKind::Key, || escape(key));
    let (Some(etcd), Some(own)) = (etcd, own) else {
        return Difference::between(kind, name, "exists", etcd.is_some(), own.is_some());
    };

    // Values may be secrets.
    if etcd.value != own.value.0 {
        let theirs = counted(etcd.value.len() as u64, "byte");
        let ours = counted(own.value.0.len() as u64, "other byte");
        return Difference::between(kind, name, "value", theirs, ours);
    }
    if etcd.lease != own.lease {
        let [theirs, ours] = [etcd.lease, own.lease].map(|id| format!("{id:016x}"));
        return Difference::between(kind, name, "lease", theirs, ours);
    }

    let mut numbers = vec![("create_revision", etcd.create_revision, own.created.0)];
    if is_tenant {
        numbers.push(("version", etcd.version, own.count.saturating_sub(1)));
    } else {
        numbers.push(("mod_revision", etcd.mod_revision, own.changed.0));
        numbers.push(("version", etcd.version, own.count));
    }
    numbers.into_iter().find_map(|(field, theirs, ours)| {
        Difference::between(kind, name, field, theirs.unsigned_abs(), ours)
    })
}

#[cfg(test)]
mod tests {
    use plinth_types::Version;

    use super::*;

    #[test]
    fn every_field_of_a_key_is_compared() {
        let etcd = KeyValue {
            key: "k".into(),
            value: "v".into(),
            create_revision: 2,
            mod_revision: 3,
            version: 2,
            lease: 7,
        };
        let same = || ImportedKey {
            key: "k".into(),
            value: "v".into(),
            created: Version(2),
            changed: Version(3),
            count: 2,
            lease: 7,
        };
        let field = |own: ImportedKey, is_tenant| {
            first_difference(Some(&etcd), Some(&own), is_tenant).map(|found| found.field)
        };

        assert_eq!(field(same(), false), None);
        assert_eq!(field(ImportedKey { changed: Version(9), count: 3, ..same() }, true), None);
        for (own, expected) in [
            (ImportedKey { value: "w".into(), ..same() }, "value"),
            (ImportedKey { lease: 0, ..same() }, "lease"),
            (ImportedKey { created: Version(1), ..same() }, "create_revision"),
            (ImportedKey { changed: Version(9), ..same() }, "mod_revision"),
            (ImportedKey { count: 3, ..same() }, "version"),
        ] {
            assert_eq!(field(own, false).as_deref(), Some(expected));
        }
    }
}
