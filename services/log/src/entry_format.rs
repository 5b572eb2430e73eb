//! The stored form of a log entry.
//!
//! | format | adds | written |
//! |---|---|---|
//! | 1 | | never |
//! | 2 | the versions of a batch's transactions | for a copy of an entry from below format level 13 |
//! | 3 | `row_fields` | for every other entry |
//!
//! Format 3 has the fields of format 2: its number is the flag. A copy must keep that flag, or
//! storages would apply the entry differently.

use bytes::Bytes;
use plinth_api::log::Entry;
use plinth_store::record::{self, RecordError};

use crate::old_data::{SHARED_VERSION, open_shared};

const OWN_VERSIONS: u8 = 2;
const ROW_FIELDS: u8 = 3;

pub(crate) fn seal(entry: &Entry) -> Result<Bytes, RecordError> {
    let Entry { epoch, prev, version, known_committed, messages, traceparent, row_fields } = entry;
    let format = if *row_fields { ROW_FIELDS } else { OWN_VERSIONS };
    record::seal(format, &(epoch, prev, version, known_committed, messages, traceparent))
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

#[cfg(test)]
mod tests {
    use plinth_api::log::{EarlierCommit, TagMutations};
    use plinth_types::{Epoch, Mutation, Tag, Version};

    use super::*;
    use crate::old_data::Fields;

    #[test]
    fn every_format_is_read_and_the_first_is_not_written() {
        let mut entry = Entry {
            epoch: Epoch(1),
            prev: Version(2),
            version: Version(9),
            known_committed: Version(2),
            messages: vec![TagMutations::new(Tag(1), vec![Mutation::Clear { key: "a".into() }])],
            traceparent: None,
            row_fields: false,
        };
        let messages = vec![(Tag(1), entry.messages[0].mutations.clone())];
        let fields: Fields<_> = (Epoch(1), Version(2), Version(9), Version(2), messages, None);
        let old = record::seal(SHARED_VERSION, &fields).unwrap();
        assert_eq!((old[0], &old[5..]), (1, &b"\x01\x02\x09\x02\x01\x01\x01\x01\x01a\0"[..]));
        assert_eq!(open(&old).unwrap(), entry);

        let sealed = seal(&entry).unwrap();
        assert_eq!((sealed[0], open(&sealed).unwrap()), (2, entry.clone()));

        entry.messages[0].earlier.push(EarlierCommit { version: Version(8), mutations: 1 });
        let sealed = seal(&entry).unwrap();
        assert_eq!((sealed[0], open(&sealed).unwrap()), (2, entry.clone()));
        assert_eq!(&sealed[5..], b"\x01\x02\x09\x02\x01\x01\x01\x01\x01a\x01\x08\x01\0");
        entry.row_fields = true;
        let sealed = seal(&entry).unwrap();
        assert_eq!((sealed[0], open(&sealed).unwrap()), (3, entry));
    }
}
