//! The items of a key's chain.

use std::cell::Cell;

use plinth_types::{Row, Version};

use crate::format::value_files::Place;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// `None` if the key is absent.
    Row(Option<Row>),
    /// The disk has it. Only the first item of a chain can be left there.
    OnDisk,
}

impl Content {
    pub(super) fn row(&self) -> Option<&Row> {
        match self {
            Content::Row(row) => row.as_ref(),
            Content::OnDisk => None,
        }
    }

    /// Returns the memory that an item with this content takes.
    pub(super) fn bytes(&self) -> usize {
        self.row().map_or(0, |row| row.value.0.len()) + size_of::<Item>()
    }
}

/// A key's content from a version on.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub(crate) version: Version,
    pub(super) content: Content,
    /// The place at which a flush has put the row's value.
    written_at: Cell<Option<Place>>,
}

impl Item {
    pub(super) fn new(version: Version, content: Content) -> Item {
        Item { version, content, written_at: Cell::new(None) }
    }

    /// Returns the place of the row's value, if that is known to have been put into a file.
    pub(crate) fn place(&self) -> Option<Place> {
        self.written_at.get().or_else(|| Place::of(self.row()?))
    }

    /// Records where a flush puts the row's value. If the flush fails, the next one that has the row replaces this.
    pub(crate) fn set_place(&self, place: Option<Place>) {
        self.written_at.set(place);
    }

    pub(crate) fn row(&self) -> Option<&Row> {
        self.content.row()
    }
}
