//! Recovers the facts from the sentences of a 0.4.0 director or coordinator, which sends nothing else. No I/O.
//!
//! Delete this module once a rolling upgrade can no longer start from 0.4.0, but keep the fallback in [`complete_director`], which
//! also reports the unknown shortcomings of a later release. The patterns are 0.4.0's wording, and must not follow later changes.

use std::collections::BTreeSet;

use plinth_api::check::DamageKind;
use plinth_api::diagnosis::Blocker;
use plinth_api::shortcomings::{LogLag, Shortcoming, sentences};
use plinth_api::{coordinator, director};
use plinth_types::{NodeId, ServiceRef, Tag};

/// Adds the facts that a director has left out. `nodes` are the cluster's.
pub(super) fn complete_director(status: &mut director::Status, nodes: &[NodeId]) {
    complete_blocker(&mut status.blocker, status.stalled.as_deref(), nodes);
    if status.shortcomings.len() >= status.degraded.len() {
        return;
    }

    // Release 0.4.0 sends no facts, and those of a later release's new kinds were dropped in decoding.
    let explained = sentences(&status.shortcomings);
    for sentence in status.degraded.iter().filter(|sentence| !explained.contains(sentence)) {
        let known = about_copies(sentence).or_else(|| about_one_node(sentence));
        status.shortcomings.push(known.unwrap_or_else(|| Shortcoming::ImpairedNodes {
            nodes: named_nodes(sentence, nodes).into_iter().collect(),
            description: sentence.clone(),
        }));
    }
}

/// Adds the facts that a coordinator has left out. `nodes` are the cluster's.
pub(super) fn complete_coordinator(status: &mut coordinator::Status, nodes: &[NodeId]) {
    let bootstrap = &mut status.bootstrap;
    complete_blocker(&mut bootstrap.blocker, bootstrap.waiting_for.as_deref(), nodes);
    complete_blocker(&mut status.blocker, status.problem.as_deref(), nodes);
    if let Some(director) = &status.director {
        status.suspects.get_or_insert_with(|| named_nodes(&director.cause, nodes));
    }
}

fn complete_blocker(blocker: &mut Option<Blocker>, sentence: Option<&str>, nodes: &[NodeId]) {
    let Some(sentence) = sentence else { return };
    blocker.get_or_insert_with(|| Blocker {
        description: sentence.to_owned(),
        nodes: named_nodes(sentence, nodes),
        suggests_recovery: sentence.contains("`plinth recover`"),
    });
}

/// Returns the nodes that a sentence names, alone or in a service's name. A number alone is more likely a count or an epoch.
fn named_nodes(sentence: &str, nodes: &[NodeId]) -> BTreeSet<NodeId> {
    let words = sentence.split(|c: char| c.is_whitespace() || ",;:()'".contains(c));
    let names = words.filter(|word| word.parse::<u64>().is_err());
    let names: BTreeSet<&str> = names.filter_map(|word| word.rsplit('@').next()).collect();
    nodes.iter().filter(|node| names.contains(node.as_str())).cloned().collect()
}

fn about_copies(sentence: &str) -> Option<Shortcoming> {
    let unavailable = "shard {} is unavailable: it has {}, and none of its storages {} ({})";
    if let Some([tag, keys, fault, storages]) = holes(sentence, unavailable) {
        return Some(Shortcoming::ShardUnavailable {
            tag: Tag(tag.parse().ok()?),
            keys: keys.to_owned(),
            storages: services(storages),
            silent: fault == "responds",
        });
    }
    if let Some([present, wanted, tag, absent]) =
        holes(sentence, "{} of {} copies of tag {} are available{}")
    {
        return Some(Shortcoming::MissingCopies {
            tag: Tag(tag.parse().ok()?),
            present: present.parse().ok()?,
            wanted: wanted.parse().ok()?,
            absent: services(absent),
        });
    }
    if let Some([tag, megabytes, _]) =
        holes(sentence, "new copies of tag {} wait for a node with {} MB of free space{}")
    {
        let tag = Tag(tag.parse().ok()?);
        return Some(Shortcoming::NoSpaceForCopy { tag, megabytes: megabytes.parse().ok()? });
    }
    if let Some([present, wanted]) = holes(sentence, "commits are on only {} of {} logs") {
        let present = present.parse().ok()?;
        return Some(Shortcoming::FewLogs { present, wanted: wanted.parse().ok()? });
    }

    let [count, noun, tag, zone] = holes(sentence, "{} {} of tag {} are in zone {}")?;
    let tag = Tag(tag.parse().ok()?);
    let zone = zone.parse().ok()?;
    let count = count.parse().ok()?;
    Some(match noun {
        "logs" => Shortcoming::CrowdedLogs { tag, zone, count },
        _ => Shortcoming::CrowdedCopies { tag, zone, count },
    })
}

fn about_one_node(sentence: &str) -> Option<Shortcoming> {
    let avoided = "commits avoid {} until it has passed its tests for {} s, because {}";
    if let Some([node, seconds, reason]) = holes(sentence, avoided) {
        return Some(Shortcoming::AvoidedNode {
            node: node.parse().ok()?,
            probation_seconds: seconds.parse().ok()?,
            reason: reason.to_owned(),
        });
    }
    if let Some([node, _]) =
        holes(sentence, "too few healthy nodes remain for commits to avoid {}, although {}")
    {
        let nodes = vec![node.parse().ok()?];
        return Some(Shortcoming::ImpairedNodes { nodes, description: sentence.to_owned() });
    }
    if let Some([service, free, reserve]) =
        holes(sentence, "the disk of {} has {} MiB left, of which {} MiB are a reserve")
    {
        return Some(Shortcoming::FullDisk {
            service: service.parse().ok()?,
            free_mib: free.parse().ok()?,
            reserve_mib: reserve.parse().ok()?,
        });
    }

    // The other sentences begin with a service, and have a tag as their only number.
    let (service, fault) = sentence.split_once(' ')?;
    let service = service.parse().ok()?;
    let tag = fault.split([' ', ',']).find_map(|word| word.parse().ok()).map(Tag);
    let reason = match fault.strip_prefix("lacks recent commits: ") {
        Some("it is behind the other logs") => LogLag::Behind,
        Some("its process has ended") => LogLag::Ended,
        Some(_) => LogLag::Stuck,
        None => return Some(Shortcoming::Damaged { service, tag, damage: damage(fault)? }),
    };
    Some(Shortcoming::LaggingLog { service, reason })
}

fn damage(fault: &str) -> Option<DamageKind> {
    let kinds = [
        ("cannot read part of ", DamageKind::Unreadable),
        ("differs from the majority ", DamageKind::Differs),
        ("differs from another replica ", DamageKind::NoMajority),
    ];
    kinds.into_iter().find(|(beginning, _)| fault.starts_with(beginning)).map(|(_, kind)| kind)
}

fn services(text: &str) -> Vec<ServiceRef> {
    text.split([' ', ',', '(']).filter_map(|word| word.parse().ok()).collect()
}

/// Returns the parts of a sentence that stand where `pattern` has `{}`, or `None` if the other words differ.
fn holes<'s, const N: usize>(sentence: &'s str, pattern: &str) -> Option<[&'s str; N]> {
    let mut fixed = pattern.split("{}").collect::<Vec<_>>().into_iter();
    let mut rest = sentence.strip_prefix(fixed.next()?)?.strip_suffix(fixed.next_back()?)?;

    let mut parts = Vec::new();
    for words in fixed {
        let (part, after) = rest.split_once(words)?;
        parts.push(part);
        rest = after;
    }
    parts.push(rest);
    parts.try_into().ok()
}
