"""Runs the examples of docs/develop, which assert their own results, and checks what the pages say of them."""

import re
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import plinth
import pytest
from conftest import Cluster

PAGES = Path(__file__).resolve().parents[3] / "docs/develop"


@pytest.fixture
def page(
    request: pytest.FixtureRequest, database: plinth.Database, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> Iterator[SimpleNamespace]:
    """The names that a page's Python blocks define, after they have run in order on an empty database."""
    monkeypatch.setenv("PLINTH_URL", cluster.url)
    path = PAGES / request.param
    text = path.read_text(encoding="utf-8")
    names = SimpleNamespace()
    for block in re.finditer(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        # The padding makes a traceback show the page's own line numbers.
        padding = "\n" * text.count("\n", 0, block.start(1))
        exec(compile(padding + block[1], path, "exec"), vars(names))
    with names.db:
        yield names


@pytest.mark.parametrize("page", ["modelling.md"], indirect=True)
def test_a_job_passes_to_another_worker_and_is_finished_once(page: SimpleNamespace) -> None:
    page.submit("email")  # already waiting
    entry, job = page.claim("slow")
    assert job == "email"
    assert page.claim("other") is None

    assert page.db.get_entry(("claim", job)).fields.lease_hash
    page.db.delete(("claim", job))  # as its expiry would
    assert page.claim("other") == (entry, job)
    assert not page.finish("slow", entry, job)
    assert page.finish("other", entry, job)
    assert not page.finish("other", entry, job)
    assert page.jobs_in("done") == ["email", "resize"]
    assert page.jobs_in("started") == []
    assert page.db.count(("queue",)) == 0


@pytest.mark.parametrize("page", ["locks.md"], indirect=True)
def test_a_former_lock_holder_cannot_publish(page: SimpleNamespace) -> None:
    with pytest.raises(plinth.LockLostError):
        page.publish(page.first, "stale")
    assert page.db.get("report") == b"final"
