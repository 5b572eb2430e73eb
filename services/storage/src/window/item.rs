//! The items of a key's chain.

use plinth_types::{Row, Version};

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
pub(super) struct Item {
    pub(super) version: Version,
    pub(super) content: Content,
}

impl Item {
    pub(super) fn row(&self) -> Option<&Row> {
        self.content.row()
    }
}
