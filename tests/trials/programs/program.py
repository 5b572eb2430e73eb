"""The interface between the sequence of faults and the programs that run through it."""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path

from .tools import Etcdctl


class Program(ABC):
    """A program that takes a setting from the store. The setting is a number, which each change raises."""

    def __init__(self, work: Path) -> None:
        self.name = type(self).__name__
        self.directory = work / self.name.lower()
        self.directory.mkdir()
        self.log = self.directory / "output.log"

    @abstractmethod
    def running(self, urls: Sequence[str]) -> contextlib.AbstractContextManager[None]:
        """Runs the program during a block, which begins once the program listens."""

    @abstractmethod
    def write(self, etcdctl: Etcdctl, setting: int) -> None:
        """Changes the setting in the store."""

    @abstractmethod
    def await_setting(self, setting: int, is_node_frozen: bool = False) -> None:
        """Waits until the program uses the setting."""

    @abstractmethod
    def probe(self, is_node_frozen: bool = False) -> None:
        """Checks that the program serves its users. This may run beside the other methods."""
