//! Decides what a storage does with each tag of an assignment, given the data that it has. Pure.
//!
//! | the tag | is |
//! |---|---|
//! | assigned as a member, but only partly copied here | missing |
//! | a child of a split or merge that does not exist here yet | waiting if all its parents are followed, else missing |
//! | retired | followed up to its end if a child waits for it, else released |
//! | any other | followed; copied first if the storage is joining its team |

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::storage::TagAssignment;
use plinth_types::{Tag, Version};

use crate::format::records::Position;
use crate::shard::stream::Stream;

#[derive(Default)]
pub(super) struct Plan {
    pub(super) followed: Vec<TagAssignment>,
    /// The version at which each parent of a waiting child ends.
    pub(super) ends: BTreeMap<Tag, Version>,
    pub(super) waiting: Vec<TagAssignment>,
    /// Tags that cannot be served without a new copy. The other tags are served regardless.
    pub(super) missing: BTreeSet<Tag>,
}

impl Plan {
    pub(super) fn new<'a>(
        tags: &[TagAssignment],
        stream: impl Fn(Tag) -> Option<&'a Stream>,
    ) -> Plan {
        let (mut plan, mut children) = (Plan::default(), Vec::new());
        for it in tags {
            let (is_member, stream) = (it.joining.is_none(), stream(it.tag));
            if is_member && stream.is_some_and(|stream| stream.copy().is_some()) {
                // The disk has been rolled back to the time of the copy.
                tracing::error!(tag = %it.tag, "this storage is a member of the team, but its copy is incomplete");
                plan.missing.insert(it.tag);
            } else if let Some(origin) = &it.origin
                && (is_member && !it.is_retired && stream.is_none())
            {
                children.push((it, origin));
            } else {
                plan.followed.push(it.clone());
            }
        }
        for (child, origin) in children {
            let is_here = |parent: &Tag| {
                stream(*parent).is_some() && plan.followed.iter().any(|it| it.tag == *parent)
            };
            if origin.parents.iter().all(is_here) {
                plan.ends.extend(origin.parents.iter().map(|it| (*it, origin.first_version)));
                plan.waiting.push(child.clone());
            } else {
                // The disk has been rolled back to before a split. An empty shard in its place would serve wrong data.
                tracing::error!(tag = %child.tag, "neither the tag nor its parents are here");
                plan.missing.insert(child.tag);
            }
        }
        // A parent without waiting children has ended here. Applying it again would overwrite their rows.
        plan.followed.retain(|it| !it.is_retired || plan.ends.contains_key(&it.tag));
        plan
    }
}

/// Returns true if a tag must be copied from its first key.
///
/// A newcomer that has a whole copy only follows the logs. One that has left the team and returns copies again: the logs
/// have not kept the tag for it meanwhile, even if one of them still has it.
pub(super) fn needs_new_copy(stream: &Stream, tag: &TagAssignment) -> bool {
    let is_usable = match stream.copy() {
        Some(copy) => copy.is_of(&tag.ranges),
        None => stream.durable() != Position::default(),
    };
    tag.joining.is_some() && (!is_usable || stream.is_released())
}
