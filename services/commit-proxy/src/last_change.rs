//! Finds the last transaction of a batch that changes users' keys. etcd's API reports its version as the revision.
//!
//! The batch stores that version in the row [`LAST_CHANGE_KEY`], so it survives recoveries, and a read of the row at any
//! version gives the last change up to there. Read versions also carry it, which usually saves that read.

use plinth_api::resolver::Verdict;
use plinth_types::{Key, LAST_CHANGE_KEY, Mutation, Version};

use crate::command::Ticket;
use crate::numbering::Numbering;
use crate::transaction::Transaction;

/// Returns the version of a batch's last committed change, and makes that transaction store it.
pub(crate) fn record(
    transactions: &mut [(Ticket, Transaction)],
    verdicts: &[Verdict],
    mut numbering: Numbering,
) -> Option<Version> {
    let mut decided = transactions.iter().zip(verdicts);
    let index = decided.rposition(|((_, transaction), verdict)| {
        *verdict == Verdict::Commit && transaction.mutations.iter().any(is_change)
    })?;
    let members = transactions[..=index].iter().map(|(_, transaction)| transaction.members).sum();
    let version = numbering.advance(members).version;

    // The key of a commit attempt must remain the last mutation.
    let (_, transaction) = &mut transactions[index];
    let end = transaction.mutations.len() - usize::from(transaction.has_attempt);
    let row = Mutation::Set { key: Key::from_static(LAST_CHANGE_KEY), value: version.to_value() };
    transaction.mutations.insert(end, row);
    Some(version)
}

/// Only storages know whether a mutation has an effect, so the removal of a missing key counts too. A director reports a
/// change that no mutation describes by clearing the row itself.
fn is_change(mutation: &Mutation) -> bool {
    match mutation {
        Mutation::Clear { key } if key.as_bytes() == LAST_CHANGE_KEY => true,
        Mutation::Set { key, .. }
        | Mutation::Clear { key }
        | Mutation::ClearLeased { key, .. }
        | Mutation::Atomic { key, .. }
        | Mutation::Restore { key, .. }
        | Mutation::SetLeased { key, .. }
        | Mutation::RestoreRow { key, .. } => !key.is_system(),
        Mutation::ClearRange(range) => !range.from.is_system(),
    }
}

#[cfg(test)]
mod tests {
    use plinth_api::commit_proxy::CommitRequest;
    use plinth_types::{CommitAttempt, Epoch};

    use super::*;

    fn clearing(key: Key) -> (Ticket, Transaction) {
        let attempt = Mutation::Set { key: CommitAttempt(7).key(Version(1)), value: "s".into() };
        let request = CommitRequest {
            epoch: Epoch(1),
            read_version: None,
            reads: vec![],
            writes: vec![],
            mutations: vec![Mutation::Clear { key }, attempt],
            stamps: vec![],
            system: false,
            begins: false,
            has_attempt: true,
        };
        (Ticket(0), Transaction::validate(request).unwrap())
    }

    #[test]
    fn the_last_committed_change_of_a_users_key_stores_its_version() {
        let keys = [Key::from("a"), Key::from("b"), Key::from("c"), Key::from("d").lease_row()];
        let mut batch = keys.map(clearing);
        let verdicts = [Verdict::Commit, Verdict::Commit, Verdict::Conflict, Verdict::Commit];
        let numbering = Numbering::new(Version(13), 4);
        assert_eq!(record(&mut batch[2..], &verdicts[2..], numbering), None);
        assert_eq!(record(&mut batch, &verdicts, numbering), Some(Version(11)));

        let (key, value) = (Key::from_static(LAST_CHANGE_KEY), Version(11).to_value());
        let (_, transaction) = &mut batch[1];
        assert!(transaction.take_attempt().is_some());
        assert_eq!(transaction.mutations[1..], [Mutation::Set { key, value }]);
    }

    #[test]
    fn clearing_the_row_counts_as_a_change() {
        let mut batch = [clearing(Key::from_static(LAST_CHANGE_KEY))];
        let numbering = Numbering::new(Version(13), 1);
        assert_eq!(record(&mut batch, &[Verdict::Commit], numbering), Some(Version(13)));
    }
}
