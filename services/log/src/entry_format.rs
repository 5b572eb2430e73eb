//! The stored form of a log entry.
//!
//! | format | adds | written from format level |
//! |---|---|---|
//! | 1 | | |
//! | 2 | the versions of a batch's transactions | 9 |
//! | 3 | `row_fields` | 13 |
//!
//! An entry is written in the lowest format that can express it, so a log stays readable by earlier releases until the
//! cluster's level is raised. Format 3 has the fields of format 2: its number is the flag.

use bytes::Bytes;
use plinth_api::log::{Entry, TagMutations};
use plinth_store::record::{self, RecordError};
use plinth_types::{Epoch, Mutation, Tag, Version};

const SHARED_VERSION: u8 = 1;
const OWN_VERSIONS: u8 = 2;
const ROW_FIELDS: u8 = 3;

/// The fields of an entry whose messages have the type `M`. Postcard encodes a struct like the tuple of its fields.
type Fields<M> = (Epoch, Version, Version, Version, Vec<M>, Option<String>);

pub(crate) fn seal(entry: &Entry) -> Result<Bytes, RecordError> {
    let Entry { epoch, prev, version, known_committed, messages, traceparent, row_fields } = entry;
    if *row_fields || messages.iter().any(|message| !message.earlier.is_empty()) {
        let format = if *row_fields { ROW_FIELDS } else { OWN_VERSIONS };
        return record::seal(
            format,
            &(epoch, prev, version, known_committed, messages, traceparent),
        );
    }
    let messages: Vec<_> = messages.iter().map(|it| (it.tag, &it.mutations)).collect();
    record::seal(SHARED_VERSION, &(epoch, prev, version, known_committed, messages, traceparent))
}

pub(crate) fn open(bytes: &[u8]) -> Result<Entry, RecordError> {
    let row_fields = bytes.first() == Some(&ROW_FIELDS);
    let (epoch, prev, version, known_committed, messages, traceparent) = match bytes.first() {
        Some(&SHARED_VERSION) => open_shared(bytes)?,
        Some(&OWN_VERSIONS) => record::open(OWN_VERSIONS, bytes)?,
        _ => record::open(ROW_FIELDS, bytes)?,
    };
    Ok(Entry { epoch, prev, version, known_committed, messages, traceparent, row_fields })
}

fn open_shared(bytes: &[u8]) -> Result<Fields<TagMutations>, RecordError> {
    let (epoch, prev, version, known_committed, messages, trace): Fields<(Tag, Vec<Mutation>)> =
        record::open(SHARED_VERSION, bytes)?;
    let messages = messages.into_iter().map(|(tag, list)| TagMutations::new(tag, list)).collect();
    Ok((epoch, prev, version, known_committed, messages, trace))
}

#[cfg(test)]
mod tests {
    use plinth_api::log::EarlierCommit;

    use super::*;

    #[test]
    fn an_entry_is_stored_in_the_lowest_format_that_expresses_it() {
        let mut entry = Entry {
            epoch: Epoch(1),
            prev: Version(2),
            version: Version(9),
            known_committed: Version(2),
            messages: vec![TagMutations::new(Tag(1), vec![Mutation::Clear { key: "a".into() }])],
            traceparent: None,
            row_fields: false,
        };
        let sealed = seal(&entry).unwrap();
        assert_eq!((sealed[0], &sealed[5..]), (1, &b"\x01\x02\x09\x02\x01\x01\x01\x01\x01a\0"[..]));
        assert_eq!(open(&sealed).unwrap(), entry);
        entry.messages[0].earlier.push(EarlierCommit { version: Version(8), mutations: 1 });
        let sealed = seal(&entry).unwrap();
        assert_eq!((sealed[0], open(&sealed).unwrap()), (2, entry.clone()));
        assert_eq!(&sealed[5..], b"\x01\x02\x09\x02\x01\x01\x01\x01\x01a\x01\x08\x01\0");
        entry.row_fields = true;
        let sealed = seal(&entry).unwrap();
        assert_eq!((sealed[0], open(&sealed).unwrap()), (3, entry));
    }
}
