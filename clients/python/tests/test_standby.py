"""Stale reads at a standby, which follows a primary of its own through a backup in a directory."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import plinth
import pytest
from conftest import PATIENCE, ExtraCluster, eventually
from plinth._core.listing import PAGE_KEYS

# A listing of these takes three pages.
ITEMS = [(b"orders/%05d" % number, b"%d" % number) for number in range(2 * PAGE_KEYS + 1)]


@pytest.fixture(scope="module")
def standby(executable: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ExtraCluster]:
    """A standby that has `ITEMS`."""
    primary = ExtraCluster(executable, tmp_path_factory.mktemp("primary"))
    with primary.running():
        batch = plinth.Batch()
        for key, value in ITEMS:
            batch.put(key, value)
        with plinth.Database(primary.url, timeout=PATIENCE) as database:
            database.commit(batch)

        backup = tmp_path_factory.mktemp("backup").as_uri()
        primary.run("backup", "start", backup)
        eventually(
            "a restorable backup",
            lambda: json.loads(primary.run("backup", "status", "--json"))["continuous"].get("earliest"),
        )

        standby = ExtraCluster(executable, tmp_path_factory.mktemp("standby"))
        with standby.running(f"--standby-of={backup}"):
            with plinth.Database(standby.url, timeout=PATIENCE) as database:
                eventually("a loaded standby", lambda: database.get(ITEMS[-1][0], consistency="stale"))
            yield standby


def test_a_standby_lists_and_counts_only_with_stale_consistency(connect: Any, standby: ExtraCluster) -> None:
    db = connect(standby.url)
    assert db.count("orders/", consistency="stale") == len(ITEMS)
    assert list(db.list("orders/", one_version=False, consistency="stale")) == ITEMS
    assert list(db.list("orders/", reverse=True, one_version=False, consistency="stale")) == ITEMS[::-1]
    entries = db.list_entries("orders/", keys_only=True, one_version=False, consistency="stale")
    assert [entry.key for entry in entries] == [key for key, _ in ITEMS]

    # The default is strict. The client retries the standby's refusal until its timeout.
    impatient = connect(standby.url, timeout=1)
    with pytest.raises(plinth.UnavailableError):
        impatient.count("orders/")
    with pytest.raises(plinth.UnavailableError):
        list(impatient.list("orders/"))
