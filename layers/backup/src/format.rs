//! The names and contents of a backup's objects. `docs/internals/backup-format.md` describes them, and a golden backup pins them.
//!
//! Contents are encoded with postcard, which stores no field names. Any change here needs a new format number. Format 2
//! is written. Format 1 lacks only [`Action::SetRow`] and large values, so the same types read both,
//! and a timeline may mix them.

use std::fmt;

use bytes::Bytes;
use plinth_system_config::backup::Point;
use plinth_types::{Key, LEASE_KEYS_END, LeaseId, Row, Value, Version};
use serde::{Deserialize, Serialize};

/// The key at which the last page of a snapshot ends.
pub const END: Key = Key::from_static(LEASE_KEYS_END);

/// A row of a snapshot, or a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The key, or the start of a cleared range.
    pub key: Key,
    /// The version that wrote it. A row has none if it is a system key or older than format level 7.
    pub version: Option<Version>,
    /// What happened to the key.
    pub action: Action,
}

/// The effect of an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// The key has this value.
    Set(Value),
    /// The key is removed.
    Clear,
    /// All keys before this one are removed.
    ClearUntil(Key),
    /// The key has this value, and a header whose fields are not the defaults.
    SetRow(Value, Fields),
}

/// The fields of a row besides its value and the version that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fields {
    /// The version that created the key, if known.
    pub created: Option<Version>,
    /// The number of transactions that have written it.
    pub count: u64,
    /// The id of its lease.
    pub lease: Option<u128>,
}

impl Fields {
    /// Returns the row that has these fields, and was last written at `changed`.
    #[must_use]
    pub fn row(self, value: Value, changed: Option<Version>) -> Row {
        let Fields { created, count, lease } = self;
        Row { created, count, lease: lease.map(LeaseId), ..Row::new(value, changed) }
    }
}

impl Action {
    /// Returns the action that writes a row.
    pub fn set(row: Row) -> Action {
        assert!(!row.is_value_omitted(), "a backup must not store a row without its value");
        if row.has_default_fields() {
            return Action::Set(row.value);
        }
        let Row { value, created, count, lease, .. } = row;
        Action::SetRow(value, Fields { created, count, lease: lease.map(|id| id.0) })
    }
}

impl Entry {
    /// Returns its size in memory, approximately.
    pub fn size(&self) -> usize {
        let rest = match &self.action {
            Action::Set(value) => value.0.len(),
            Action::SetRow(value, _) => value.0.len() + size_of::<Fields>(),
            Action::Clear => 0,
            Action::ClearUntil(end) => end.0.len(),
        };
        self.key.0.len() + rest + 32
    }
}

/// All changes after one version, up to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// The id of the cluster that wrote it.
    pub cluster: u128,
    /// True in a one-off backup.
    pub once: bool,
    /// A random number that the cluster committed before it wrote the segment.
    pub token: u64,
    /// The previous segment's token, or 0 in the first.
    pub previous_token: u64,
    /// The version at which the previous segment ends.
    pub from: Version,
    /// The last version that it covers.
    pub to: Version,
    /// Ascending in version and time. The first is the previous segment's last, so there is always one.
    pub marks: Vec<Point>,
    /// The newest snapshot that was complete.
    pub snapshot: Option<u64>,
    /// The newest segment that has the configuration.
    pub config_segment: u64,
    /// The configuration in its stored form, if it has changed or a snapshot begins here.
    pub config: Option<Bytes>,
    /// The changes, in order.
    pub changes: Vec<Entry>,
}

impl Segment {
    /// Returns the newest point that the segment restores.
    pub fn end(&self) -> Point {
        Point { version: self.to, unix_ms: self.marks.last().map_or(0, |mark| mark.unix_ms) }
    }

    /// Returns true if it continues a segment with this token and end.
    pub fn follows(&self, (token, to): (u64, Version)) -> bool {
        (self.previous_token, self.from) == (token, to)
    }
}

/// The rows of a key range. Each was read at some version between the snapshot's start and end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The key at which the previous page ends.
    pub from: Key,
    /// The first key after the page.
    pub to: Key,
    /// The rows, in key order.
    pub rows: Vec<Entry>,
}

/// Consecutive pages from one writer. A writer that takes over begins a new run, so two never compete for a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// A random number.
    pub id: u64,
    /// The number of pages.
    pub pages: u64,
}

/// Describes a complete snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// F: no row was read before this version. The segment with the snapshot's number begins here.
    pub from: Version,
    /// W: no row was read after this point, which is the first that the snapshot restores.
    pub point: Point,
    /// The pages, in key order.
    pub runs: Vec<Run>,
    /// The number of rows.
    pub rows: u64,
}

impl Manifest {
    /// Returns the snapshot's pages, in key order.
    pub(crate) fn pages(&self, snapshot: u64) -> impl Iterator<Item = Object> {
        let pages = move |run: &Run| {
            let Run { id, pages } = *run;
            (0..pages).map(move |number| Object::Page { snapshot, run: id, number })
        };
        self.runs.iter().flat_map(pages)
    }
}

/// An object of a timeline. A snapshot has the number of the first segment that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    /// A snapshot's [`Manifest`].
    Manifest(u64),
    /// A [`Page`].
    Page {
        /// The snapshot.
        snapshot: u64,
        /// The run's id.
        run: u64,
        /// The position in the run.
        number: u64,
    },
    /// A [`Segment`].
    Segment(u64),
}

impl Object {
    /// Returns the number of the segment, or of the snapshot that the object belongs to.
    pub(crate) const fn number(self) -> u64 {
        match self {
            Object::Manifest(number)
            | Object::Page { snapshot: number, .. }
            | Object::Segment(number) => number,
        }
    }

    /// Returns the object's name in the bucket.
    #[must_use]
    pub fn name(self, timeline: &str) -> String {
        format!("{timeline}/{self}")
    }

    /// Returns the timeline and object of a name, or `None` if Plinth does not write such a name.
    #[must_use]
    pub fn parse(name: &str) -> Option<(&str, Object)> {
        let (timeline, rest) = name.split_once('/')?;
        let object = match rest.split_once('/')? {
            ("log", number) => Object::Segment(number.parse().ok()?),
            ("manifest", number) => Object::Manifest(number.parse().ok()?),
            ("snapshot", page) => {
                let (snapshot, page) = page.split_once('/')?;
                let (run, number) = page.split_once('-')?;
                let run = u64::from_str_radix(run, 16).ok()?;
                Object::Page { snapshot: snapshot.parse().ok()?, run, number: number.parse().ok()? }
            }
            _ => return None,
        };
        (is_timeline(timeline) && object.to_string() == rest).then_some((timeline, object))
    }
}

/// Returns true if a folder has the name of a timeline.
pub(crate) fn is_timeline(name: &str) -> bool {
    name.len() == 16 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Object::Manifest(snapshot) => write!(f, "manifest/{snapshot:012}"),
            Object::Page { snapshot, run, number } => {
                write!(f, "snapshot/{snapshot:012}/{run:016x}-{number:08}")
            }
            Object::Segment(number) => write!(f, "log/{number:012}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_with_default_fields_is_stored_without_them() {
        let row = Row::new("v".into(), Some(Version(9)));
        let leased =
            Row { created: Some(Version(7)), count: 2, lease: Some(LeaseId(5)), ..row.clone() };
        for (row, bytes) in [
            (row, &b"\x01k\x01\x09\x00\x01v"[..]),
            (leased, b"\x01k\x01\x09\x03\x01v\x01\x07\x02\x01\x05"),
        ] {
            let entry = Entry { key: "k".into(), version: row.changed, action: Action::set(row) };
            assert_eq!(postcard::to_vec(&entry).unwrap(), bytes);
        }
    }

    #[test]
    fn only_our_own_names_are_parsed() {
        let timeline = "00000000000000ab";
        for object in [
            Object::Segment(7),
            Object::Manifest(0),
            Object::Page { snapshot: 1, run: 255, number: 3 },
        ] {
            assert_eq!(Object::parse(&object.name(timeline)), Some((timeline, object)));
        }
        for name in [
            "other/log/000000000007",
            "00000000000000ab/log/7",
            "00000000000000ab/log/000000000007#1",
            "a",
        ] {
            assert_eq!(Object::parse(name), None, "{name}");
        }
    }
}
