//! Decides from one chunk's checksums which replicas are damaged. Pure.

use plinth_api::check::{Checksum, DamageKind, DataSize, ReplicaDamage, SkippedReplica};
use plinth_system_config::StorageMember;
use plinth_types::{Key, KeyRange, ServiceRef, Tag};

pub(super) type Member = StorageMember<ServiceRef>;

/// A replica's response to a request for a checksum.
pub(super) enum Response {
    Checksum(Checksum),
    /// The replica has damage, and may have named the first key that it cannot read.
    Unreadable(Option<Key>),
    /// The request failed for a reason that says nothing about the data.
    Unavailable(String),
}

impl Response {
    /// Returns the key that the replica cannot read.
    pub(super) fn damaged_key(&self) -> Option<&Key> {
        match self {
            Response::Unreadable(key) => key.as_ref(),
            Response::Checksum(_) | Response::Unavailable(_) => None,
        }
    }
}

/// The result of comparing one chunk.
#[derive(Debug, Default)]
pub(super) struct ChunkOutcome {
    pub(super) size: DataSize,
    /// The start of the next chunk; `None` at the end of the key space.
    pub(super) next: Option<Key>,
    pub(super) damaged: Vec<ReplicaDamage>,
    /// A key that no member can read.
    pub(super) lost_key: Option<Key>,
    pub(super) skipped: Vec<SkippedReplica>,
}

/// `responses` are in the order of `team`. A majority is one of the whole team, not of the members that responded.
pub(super) fn vote(
    tag: Tag,
    range: &KeyRange,
    team: &[Member],
    responses: &[Response],
) -> ChunkOutcome {
    let checksums = responses.iter().filter_map(|response| match response {
        Response::Checksum(checksum) => Some(checksum),
        Response::Unreadable(_) | Response::Unavailable(_) => None,
    });
    let checksums: Vec<&Checksum> = checksums.collect();
    let votes = |checksum: &Checksum| checksums.iter().filter(|other| **other == checksum).count();
    let majority = checksums.iter().copied().find(|checksum| votes(checksum) > team.len() / 2);
    // Without a majority, advance only as far as every replica has read. Without any checksum, continue
    // after the smallest key that was named, or else give up the rest of the shard.
    let shortest =
        checksums.iter().copied().min_by_key(|checksum| (checksum.next.is_none(), &checksum.next));
    let reference = majority.or(shortest);
    let lost_key = lost_key(responses).filter(|key| range.contains(key.as_bytes()));
    let next = match reference {
        Some(checksum) => checksum.next.clone(),
        None => {
            let named = responses.iter().filter_map(Response::damaged_key);
            named.filter(|key| range.contains(key.as_bytes())).min().map(Key::successor)
        }
    };
    let mut outcome = ChunkOutcome {
        size: reference.map(|checksum| checksum.size).unwrap_or_default(),
        next: next.or_else(|| range.to.clone()),
        lost_key: lost_key.cloned(),
        ..ChunkOutcome::default()
    };
    for (member, response) in team.iter().zip(responses) {
        let StorageMember { store, service } = member.clone();
        let kind = match response {
            Response::Unavailable(reason) => {
                outcome.skipped.push(SkippedReplica { service, store, reason: reason.clone() });
                continue;
            }
            Response::Unreadable(_) => DamageKind::Unreadable,
            Response::Checksum(own) if Some(own) == majority || votes(own) == checksums.len() => {
                continue;
            }
            Response::Checksum(_) if majority.is_some() => DamageKind::Differs,
            Response::Checksum(_) => DamageKind::NoMajority,
        };
        let range = KeyRange { from: range.from.clone(), to: outcome.next.clone() };
        outcome.damaged.push(ReplicaDamage { service, store, tag, kind, range });
    }
    outcome
}

/// Returns the key that every member has named as unreadable.
fn lost_key(responses: &[Response]) -> Option<&Key> {
    let Some(Response::Unreadable(Some(key))) = responses.first() else { return None };
    let agrees =
        |response: &Response| matches!(response, Response::Unreadable(Some(own)) if own == key);
    responses.iter().all(agrees).then_some(key)
}

#[cfg(test)]
pub(super) mod tests {
    use plinth_api::check::DamageKind::{Differs, NoMajority, Unreadable};
    use plinth_types::StoreId;

    use super::*;
    use crate::samples::service;

    /// One character for each replica: `!` is unreadable, `?` is unavailable, and a letter is a checksum that ends at
    /// that key, or at the end of the key space for `z`. A digit is a key that cannot be read.
    pub(in crate::checker) fn outcome(replicas: &str) -> ChunkOutcome {
        let member =
            |number| Member { store: StoreId(number), service: service("storage-1@node-1") };
        let team: Vec<Member> = (0..replicas.len() as u128).map(member).collect();
        let responses = replicas.bytes().map(|replica| match replica {
            b'!' => Response::Unreadable(None),
            b'0'..=b'9' => Response::Unreadable(Some(Key::from(vec![replica]))),
            b'?' => Response::Unavailable("down".to_owned()),
            letter => Response::Checksum(Checksum {
                crc: letter.into(),
                size: DataSize { keys: 1, bytes: 10, rows: 2 },
                next: (letter != b'z').then(|| Key::from(vec![letter])),
            }),
        });
        vote(Tag(1), &KeyRange::all(), &team, &responses.collect::<Vec<_>>())
    }

    fn damaged(replicas: &str) -> Vec<(u128, DamageKind)> {
        outcome(replicas).damaged.iter().map(|damage| (damage.store.0, damage.kind)).collect()
    }

    #[test]
    fn only_a_majority_of_the_whole_team_outvotes_a_replica() {
        for agreeing in ["a", "aaa", "aa?", "a??", "???"] {
            assert_eq!(damaged(agreeing), [], "{agreeing}");
        }
        assert_eq!(damaged("aba"), [(1, Differs)]);
        assert_eq!(damaged("a!"), [(1, Unreadable)]);
        assert_eq!(damaged("ab?"), [(0, NoMajority), (1, NoMajority)]);
        assert_eq!(damaged("aab??"), [(0, NoMajority), (1, NoMajority), (2, NoMajority)]);
    }

    #[test]
    fn a_pass_continues_after_a_key_that_no_member_can_read() {
        let lost = outcome("111");
        assert_eq!((lost.lost_key, lost.next), (Some("1".into()), Some("1\0".into())));
        for replicas in ["11a", "11?", "112", "11!"] {
            assert_eq!(outcome(replicas).lost_key, None, "{replicas}");
        }
    }

    #[test]
    fn a_pass_without_a_checksum_continues_after_the_smallest_named_key() {
        for replicas in ["213", "?1!", "112"] {
            assert_eq!(outcome(replicas).next, Some("1\0".into()), "{replicas}");
        }
        assert_eq!(outcome("!!?").next, None);
    }

    #[test]
    fn a_replica_that_lost_rows_does_not_make_the_pass_skip_them() {
        assert_eq!(outcome("zbb").next, Some("b".into()));
        assert_eq!(outcome("zcb").next, Some("b".into()));
    }
}
