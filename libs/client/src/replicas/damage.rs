//! Reads around damaged keys, and decides whether a read has failed because no replica has a good
//! copy.
//!
//! If one replica cannot read `b` and the other `d`, a list of `a` to `e` fails at both, but no key
//! is lost. The second replica serves the keys before `d`, and the first one the rest.
//!
//! Data is lost only if every member of the team refuses it, since one that is down or slow may
//! have it. The members must also name the same key. A refusal counts only if it confirms
//! corruption: an I/O error has the same code, and so has any failed read of release 0.5.0.

use plinth_api::storage::RangeRead;
use plinth_api::{CallError, ErrorCode, Problem};
use plinth_types::{KeyRange, Tag, Version};

use crate::error::ClientError;
use crate::topology::Topology;

/// Returns a smaller first part of a read that the replicas have refused, if they name a key in it.
///
/// The part ends before the farthest named key, so the replica that has named it can serve the
/// part. If no keys precede it, the part is that key alone. A storage reads ahead, so only a refusal
/// of that one key shows that the reader needs lost data.
pub(crate) fn smaller_part(read: &RangeRead, errors: &[CallError]) -> Option<KeyRange> {
    let range = &read.range;
    let named = errors.iter().filter_map(|error| {
        let CallError::Problem(problem) = error else { return None };
        problem.damaged_key()
    });
    let named = named.filter(|key| range.contains(key.as_bytes()));
    let key = if read.reverse { named.min()? } else { named.max()? };

    let before = if read.reverse {
        KeyRange { from: key.successor(), to: range.to.clone() }
    } else {
        KeyRange::new(range.from.clone(), key.clone())
    };
    let part = if before.is_empty() { KeyRange::single(&key) } else { before };
    (part != *range).then_some(part)
}

/// Fails if the errors of a shard's replicas show that repeating the read cannot help.
pub(crate) fn check(
    topology: &Topology,
    tag: Tag,
    errors: &[CallError],
) -> Result<(), ClientError> {
    match loss(tag, topology.live.config.layout.team(tag).len(), errors) {
        Some(problem) => Err(ClientError::Refused(Box::new(problem))),
        None => Ok(()),
    }
}

/// Fails if damage keeps every member of a shard's team from sending the changes after a version.
/// `corrupt` members have found damage, and `expired` ones no longer have the changes.
pub(crate) fn check_history(
    topology: &Topology,
    tag: Tag,
    after: Version,
    corrupt: usize,
    expired: usize,
) -> Result<(), ClientError> {
    if corrupt == 0 || corrupt + expired < topology.live.config.layout.team(tag).len() {
        return Ok(());
    }

    let detail = format!(
        "the history of shard {tag} after version {after} is damaged on every replica that has it: \
         read the keys again, and watch from there"
    );
    let problem = Problem::new(ErrorCode::Damaged, detail).with("shard", tag);
    Err(ClientError::Refused(Box::new(problem)))
}

fn loss(tag: Tag, members: usize, errors: &[CallError]) -> Option<Problem> {
    let mut keys = Vec::new();
    for error in errors {
        match error {
            CallError::Problem(problem) if problem.is_corruption() => {
                keys.push(problem.damaged_key());
            }
            _ => return None,
        }
    }
    let first = keys.first()?;
    if keys.len() < members || keys.iter().any(|key| key != first) {
        return None;
    }

    let problem = match first {
        Some(key) => {
            let detail = format!(
                "the key {key:?} is damaged on every replica; delete it before you write it again, or restore it from a backup"
            );
            Problem::new(ErrorCode::Damaged, detail).with("key", key).with_corruption(Some(key))
        }
        None => {
            let detail = format!(
                "every replica of shard {tag} has damage in the data that this read needs; run `plinth check`"
            );
            Problem::new(ErrorCode::Damaged, detail)
        }
    };
    Some(problem.with("shard", tag))
}

#[cfg(test)]
mod tests {
    use plinth_types::Key;

    use super::*;

    /// One character for each response of a team of three: `?` is a replica that is behind, `!` is
    /// corruption without a key, `~` is an unconfirmed error, and a letter is a corrupt key.
    fn verdict(responses: &str) -> Option<Problem> {
        let error = |response: u8| {
            let damaged = Problem::new(ErrorCode::Damaged, "damaged");
            CallError::from(match response {
                b'?' => Problem::new(ErrorCode::FutureVersion, "behind"),
                b'~' => damaged,
                b'!' => damaged.with_corruption(None),
                letter => damaged.with_corruption(Some(&Key::from(vec![letter]))),
            })
        };
        loss(Tag(1), 3, &responses.bytes().map(error).collect::<Vec<_>>())
    }

    #[test]
    fn a_key_is_lost_only_if_every_member_names_it() {
        assert_eq!(verdict("aaa").unwrap().facts["key"], "a");
        assert!(!verdict("!!!").unwrap().facts.contains_key("key"));
        for responses in ["", "aa", "aa?", "aab", "aa!", "aa~", "!!~", "~~~"] {
            assert_eq!(verdict(responses), None, "{responses}");
        }
    }
}
