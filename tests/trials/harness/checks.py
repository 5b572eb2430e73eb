"""Assertions, and waiting for a state with a deadline."""

import contextlib
import time
from collections.abc import Callable


class CheckError(Exception):
    """An expectation of a trial does not hold."""


def require(holds: object, failure: str) -> None:
    if not holds:
        raise CheckError(failure)


def wait_for(
    expectation: str,
    probe: Callable[[], object],
    seconds: float = 120,
    interval: float = 0.1,
    ignoring: tuple[type[Exception], ...] = (),
) -> None:
    """Polls until `probe` returns a true value. The exceptions in `ignoring` count as false."""
    deadline = time.monotonic() + seconds
    while True:
        with contextlib.suppress(*ignoring):
            if probe():
                return
        require(time.monotonic() < deadline, f"expected that {expectation} within {seconds} s")
        time.sleep(interval)
