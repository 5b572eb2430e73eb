"""A consistent copy of a prefix, however long it takes to read."""

from plinth._core.commits import commit_batch
from plinth._core.gateways import Gateways
from plinth._core.listing import Listing
from plinth._core.watch import changes_path, parse_changes
from plinth._encoding import Key, prefix_range
from plinth._writes import Batch


async def read_snapshot(gateways: Gateways, prefix: Key) -> tuple[dict[bytes, bytes], int]:
    """Returns the keys with a prefix, in order, and a version at which they had exactly these values."""
    listing = Listing(prefix, one_version=False)
    items = dict(await listing.next_page(gateways))
    version = listing.version
    while not listing.done:
        items.update(await listing.next_page(gateways))
    if version < listing.version:
        # The first version expired, so later pages are newer.
        version = await _replay(gateways, prefix, items, version, listing.version)
    return dict(sorted(items.items())), version


async def _replay(gateways: Gateways, prefix: Key, items: dict[bytes, bytes], version: int, target: int) -> int:
    """Applies the changes from `version` to at least `target`, and returns the version reached.

    Changes carry whole values, so it is harmless to apply one that `items` already reflects.
    """
    # On an idle cluster the change feed stays one empty batch behind the read version, and would never reach the
    # target. Committing an empty batch advances it, because that stores an idempotency key.
    # If the gateway stores none for this user, the loop waits for another commit, until the deadline.
    await commit_batch(gateways, Batch())
    bounds, deadline = prefix_range(prefix), gateways.deadline()
    while version < target:
        path = changes_path(*bounds, version) + "&wait=100ms"
        event = (await gateways.request("GET", path, deadline=deadline, pinned=True)).json()
        for change in parse_changes(event, *bounds):
            change.apply_to(items)
        version = int(event["version"])
    return version
