//! The stored form of a log entry.
//!
//! Format 2 adds the versions of a batch's transactions. An entry without any is written in format 1, so a log stays
//! readable by earlier releases until the cluster is raised to format level 9.

use bytes::Bytes;
use plinth_api::log::{Entry, TagMutations};
use plinth_store::record::{self, RecordError};
use plinth_types::{Epoch, Mutation, Tag, Version};

const SHARED_VERSION: u8 = 1;
const OWN_VERSIONS: u8 = 2;

/// The fields of an entry in format 1. Postcard encodes a struct like the tuple of its fields.
type SharedEntry = (Epoch, Version, Version, Version, Vec<(Tag, Vec<Mutation>)>, Option<String>);

pub(crate) fn seal(entry: &Entry) -> Result<Bytes, RecordError> {
    let Entry { epoch, prev, version, known_committed, messages, traceparent } = entry;
    if messages.iter().any(|message| !message.earlier.is_empty()) {
        return record::seal(OWN_VERSIONS, entry);
    }
    let messages: Vec<_> = messages.iter().map(|it| (it.tag, &it.mutations)).collect();
    record::seal(SHARED_VERSION, &(epoch, prev, version, known_committed, messages, traceparent))
}

pub(crate) fn open(bytes: &[u8]) -> Result<Entry, RecordError> {
    if bytes.first() != Some(&SHARED_VERSION) {
        return record::open(OWN_VERSIONS, bytes);
    }
    let (epoch, prev, version, known_committed, messages, traceparent): SharedEntry =
        record::open(SHARED_VERSION, bytes)?;
    let messages = messages.into_iter().map(|(tag, list)| TagMutations::new(tag, list)).collect();
    Ok(Entry { epoch, prev, version, known_committed, messages, traceparent })
}

#[cfg(test)]
mod tests {
    use plinth_api::log::EarlierCommit;

    use super::*;

    #[test]
    fn only_an_entry_with_several_versions_needs_the_new_format() {
        let mut entry = Entry {
            epoch: Epoch(1),
            prev: Version(2),
            version: Version(9),
            known_committed: Version(2),
            messages: vec![TagMutations::new(Tag(1), vec![Mutation::Clear { key: "a".into() }])],
            traceparent: None,
        };
        let sealed = seal(&entry).unwrap();
        assert_eq!((sealed[0], &sealed[5..]), (1, &b"\x01\x02\x09\x02\x01\x01\x01\x01\x01a\0"[..]));
        assert_eq!(open(&sealed).unwrap(), entry);
        entry.messages[0].earlier.push(EarlierCommit { version: Version(8), mutations: 1 });
        let sealed = seal(&entry).unwrap();
        assert_eq!((sealed[0], open(&sealed).unwrap()), (2, entry));
    }
}
