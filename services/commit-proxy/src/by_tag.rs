//! What a batch writes, by tag.

use std::collections::BTreeMap;
use std::iter;

use plinth_api::log::{EarlierCommit, TagMutations};
use plinth_api::resolver::Verdict;
use plinth_system_config::ShardMap;
use plinth_types::{CommittedAttempts, Mutation, Tag, Version};

use crate::command::Ticket;
use crate::numbering::Numbering;
use crate::transaction::{Transaction, begins_member};

/// Mutations by tag, each tag's in order. A range that is cleared is split over the shards.
#[derive(Debug, Default)]
pub(crate) struct ByTag(BTreeMap<Tag, TagMutations>);

impl ByTag {
    /// What a batch writes: the mutations of the transactions that are committed, and a row with their attempts.
    pub(crate) fn committed(
        transactions: &mut [(Ticket, Transaction)],
        verdicts: &[Verdict],
        mut numbering: Numbering,
        shards: &ShardMap,
    ) -> ByTag {
        let (mut by_tag, mut attempts) = (ByTag::default(), CommittedAttempts::default());
        for ((_, transaction), verdict) in transactions.iter_mut().zip(verdicts) {
            let stamp = numbering.advance(transaction.members);
            if *verdict == Verdict::Commit {
                if let Some(attempt) = transaction.take_attempt() {
                    attempts.add(attempt, stamp, numbering.batch);
                }

                // The members of a group lead up to its version.
                let mut mutations =
                    std::mem::take(&mut transaction.mutations).into_iter().peekable();
                for distance in (1..transaction.members).rev() {
                    let first = mutations.next();
                    let rest = iter::from_fn(|| mutations.next_if(|next| !begins_member(next)));
                    let version = stamp.version.minus(distance.into());
                    by_tag.add(first.into_iter().chain(rest), Some(version), shards);
                }
                let earlier = Some(stamp.version).filter(|own| *own < numbering.batch);
                by_tag.add(mutations, earlier, shards);
            }
        }
        by_tag.add(attempts.into_mutation(numbering.batch), None, shards);
        by_tag
    }

    /// Appends a transaction's mutations. `earlier` is its version if that is below the batch's.
    fn add(
        &mut self,
        mutations: impl IntoIterator<Item = Mutation>,
        earlier: Option<Version>,
        shards: &ShardMap,
    ) {
        for mutation in mutations {
            match &mutation {
                Mutation::Set { key, .. }
                | Mutation::Clear { key }
                | Mutation::ClearLeased { key, .. }
                | Mutation::Atomic { key, .. }
                | Mutation::Restore { key, .. }
                | Mutation::SetLeased { key, .. }
                | Mutation::RestoreRow { key, .. } => {
                    if let Some(tag) = shards.tag_of(key.as_bytes()) {
                        self.push(tag, mutation, earlier);
                    }
                }
                Mutation::ClearRange(range) => {
                    for (part, tag) in shards.within(range) {
                        self.push(tag, Mutation::ClearRange(part), earlier);
                    }
                }
            }
        }
    }

    fn push(&mut self, tag: Tag, mutation: Mutation, earlier: Option<Version>) {
        let message = self.0.entry(tag).or_insert_with(|| TagMutations::new(tag, Vec::new()));
        message.mutations.push(mutation);
        match (earlier, message.earlier.last_mut()) {
            (None, _) => {}
            (Some(version), Some(last)) if last.version == version => last.mutations += 1,
            (Some(version), _) => message.earlier.push(EarlierCommit { version, mutations: 1 }),
        }
    }

    /// What a log of these tags keeps. Keys and values are shared, not copied.
    pub(crate) fn for_log(&self, tags: &[Tag]) -> Vec<TagMutations> {
        self.0.values().filter(|message| tags.contains(&message.tag)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use plinth_api::commit_proxy::{CommitRequest, GroupCommitRequest};
    use plinth_types::{CommitAttempt, Epoch, Key, KeyRange, Versionstamp};

    fn set(key: &str) -> Mutation {
        Mutation::Set { key: key.into(), value: "v".into() }
    }

    fn clear(from: &str, to: &str) -> Mutation {
        Mutation::ClearRange(KeyRange::new(from.into(), to.into()))
    }

    #[test]
    fn a_cleared_range_is_split_over_shards() {
        let shards =
            ShardMap(vec![(Key::default(), Tag(1)), ("m".into(), Tag(2)), ("x".into(), Tag(1))]);
        let mut by_tag = ByTag::default();
        by_tag.add(vec![set("n"), clear("l", "n"), set("y")], None, &shards);
        let first = TagMutations::new(Tag(1), vec![clear("l", "m"), set("y")]);
        let second = TagMutations::new(Tag(2), vec![set("n"), clear("m", "n")]);
        assert_eq!(by_tag.for_log(&[Tag(1), Tag(2)]), [first, second.clone()]);
        assert_eq!(by_tag.for_log(&[Tag(2), Tag(9)]), [second]);
        assert_eq!(by_tag.for_log(&[]), []);
    }

    fn group(keys: &[&str], members: u16) -> Result<Transaction, crate::TransactionError> {
        group_of(keys.iter().copied().map(set).collect(), members)
    }

    fn group_of(
        mutations: Vec<Mutation>,
        members: u16,
    ) -> Result<Transaction, crate::TransactionError> {
        let marker = Mutation::Set { key: CommitAttempt(7).key(Version(1)), value: "s".into() };
        let commit = CommitRequest {
            epoch: Epoch(1),
            read_version: None,
            reads: vec![],
            writes: vec![],
            mutations: mutations.into_iter().chain([marker]).collect(),
            stamps: vec![],
            system: false,
            begins: false,
            has_attempt: true,
        };
        Transaction::validate_group(GroupCommitRequest { commit, members, is_divisible: false })
    }

    #[test]
    fn each_member_of_a_group_has_its_own_version() {
        for members in [0, 1, 3] {
            assert_eq!(group(&["a", "b"], members), Err(crate::TransactionError::Members));
        }

        // The refused group takes the versions 296 and 297.
        let groups = [group(&["a", "b"], 2), group(&["c", "d", "c"], 3)];
        let mut batch = groups.map(|group| (Ticket(0), group.unwrap()));
        let verdicts = [Verdict::Conflict, Verdict::Commit];
        let shards = ShardMap(vec![(Key::default(), Tag(1))]);
        let numbering = Numbering::new(Version(300), 5);
        let written = ByTag::committed(&mut batch, &verdicts, numbering, &shards);

        let mut attempts = CommittedAttempts::default();
        attempts.add(
            CommitAttempt(7),
            Versionstamp { version: Version(300), index: 0 },
            Version(300),
        );
        let row = attempts.into_mutation(Version(300)).unwrap();
        let mutations = vec![set("c"), set("d"), set("c"), row];
        let earlier =
            Vec::from([298, 299].map(|it| EarlierCommit { version: Version(it), mutations: 1 }));
        assert_eq!(written.for_log(&[Tag(1)]), [TagMutations { tag: Tag(1), mutations, earlier }]);
    }

    #[test]
    fn the_rows_of_a_lease_have_the_version_of_their_member() {
        let lease = plinth_types::LeaseId(9);
        let attach = Mutation::Set { key: Key::from("a").lease_row(), value: lease.to_value() };
        for invalid in [vec![attach.clone(), set("a")], vec![set("a"), clear("a", "b")]] {
            assert_eq!(group_of(invalid, 1), Err(crate::TransactionError::Members));
        }

        let remove = Mutation::Clear { key: "a".into() };
        let group = group_of(vec![set("a"), attach.clone(), remove.clone(), set("a")], 3);
        let mut batch = [(Ticket(0), group.unwrap())];
        crate::leases::name_leases(&mut batch[0].1.mutations);
        let shards = ShardMap(vec![(Key::default(), Tag(1))]);
        let numbering = Numbering::new(Version(300), 3);
        let written = ByTag::committed(&mut batch, &[Verdict::Commit], numbering, &shards);

        let message = written.for_log(&[Tag(1)]).remove(0);
        let leased = Mutation::SetLeased { key: "a".into(), value: "v".into(), lease };
        assert_eq!(message.mutations[..4], [leased, attach, remove, set("a")]);
        let earlier = [(298, 2), (299, 1)]
            .map(|(version, mutations)| EarlierCommit { version: Version(version), mutations });
        assert_eq!(message.earlier, earlier);
    }

    #[test]
    fn a_batch_has_one_row_for_the_attempts_that_it_commits() {
        let attempt = |name, key, has_attempt| {
            let marker =
                Mutation::Set { key: CommitAttempt(name).key(Version(1)), value: "s".into() };
            let request = CommitRequest {
                epoch: Epoch(1),
                read_version: None,
                reads: vec![],
                writes: vec![],
                mutations: vec![set(key), marker],
                stamps: vec![],
                system: false,
                begins: false,
                has_attempt,
            };
            (Ticket(0), Transaction::validate(request).unwrap())
        };
        // The last one does not declare its attempt, so that key is an ordinary row.
        let mut batch = [attempt(7, "a", true), attempt(8, "b", true), attempt(9, "c", false)];
        let verdicts = [Verdict::Conflict, Verdict::Commit, Verdict::Commit];
        let shards = ShardMap(vec![(Key::default(), Tag(1))]);
        let numbering = Numbering::new(Version(300), 3);
        let written = ByTag::committed(&mut batch, &verdicts, numbering, &shards);
        let mut attempts = CommittedAttempts::default();
        attempts.add(
            CommitAttempt(8),
            Versionstamp { version: Version(299), index: 0 },
            Version(300),
        );
        let own = Mutation::Set { key: CommitAttempt(9).key(Version(1)), value: "s".into() };
        let row = attempts.into_mutation(Version(300)).unwrap();
        let mutations = vec![set("b"), set("c"), own, row];
        let earlier = vec![EarlierCommit { version: Version(299), mutations: 1 }];
        assert_eq!(written.for_log(&[Tag(1)]), [TagMutations { tag: Tag(1), mutations, earlier }]);
    }
}
