//! Decides whether a read has failed because no replica has a good copy.
//!
//! That takes a refusal from every member of the team, since one that is down or slow may have the
//! data. The members must also name the same key. If one cannot read `a` and another `b`, a list of
//! both fails at each, but neither key is lost. A refusal counts only if it confirms corruption:
//! an I/O error has the same code, and so has any failed read of release 0.5.0.

use plinth_api::{CallError, ErrorCode, Problem};
use plinth_types::Tag;

use crate::error::ClientError;
use crate::topology::Topology;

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
                "the key {key:?} is damaged on every replica; write or delete it, or restore it from a backup"
            );
            Problem::new(ErrorCode::Damaged, detail).with("key", key)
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
