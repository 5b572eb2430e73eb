"""The results of reads, commits and watches."""

from collections.abc import MutableMapping
from typing import NamedTuple

Item = tuple[bytes, bytes]
Values = list[bytes | None]


class Commit(NamedTuple):
    """The position of a transaction in the commit order."""

    version: int
    versionstamp: bytes | None
    """Ten bytes, unique to the transaction; None if it changed nothing."""


class Versioned(NamedTuple):
    """A value with the version of its last change."""

    value: bytes
    version: int
    """0 if the key was written before format level 7. Every version check of such a key fails."""


class Change(NamedTuple):
    """A committed change of a key."""

    version: int
    """The commit version, which all changes of one commit share."""
    key: bytes
    value: bytes | None
    """None if the key was deleted."""
    end: bytes | None
    """Set if a range was deleted: the keys from `key` up to, but not including, `end`."""

    def apply_to(self, items: MutableMapping[bytes, bytes]) -> None:
        """Makes this change in a local copy of the keys."""
        if self.end is not None:
            for key in [key for key in items if self.key <= key < self.end]:
                del items[key]
        elif self.value is None:
            items.pop(self.key, None)
        else:
            items[self.key] = self.value
