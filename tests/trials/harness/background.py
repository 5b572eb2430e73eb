"""Clients that run beside a step of the trial."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

# A client runs until the event is set.
Client = Callable[[threading.Event], None]


@contextlib.contextmanager
def beside(*clients: Client) -> Iterator[Callable[[], None]]:
    """Runs each client in a thread during a block, and raises their errors afterwards.

    The block gets a function that raises them at once, so that it does not wait for a client that has failed.
    """
    ending = threading.Event()
    with ThreadPoolExecutor(len(clients)) as pool:
        futures = [pool.submit(client, ending) for client in clients]

        def raise_errors() -> None:
            for future in futures:
                if future.done():
                    future.result()

        try:
            yield raise_errors
        finally:
            ending.set()
    raise_errors()
