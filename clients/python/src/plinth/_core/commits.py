"""Commits that take effect once, however often they are retried."""

import uuid

from plinth._core.gateways import Gateways
from plinth._encoding import Json, Key
from plinth._results import Commit
from plinth._writes import Batch, single_add


async def commit_batch(gateways: Gateways, batch: Batch, idempotency_key: str | None = None) -> Commit:
    # Retries must send the same request, even if another task or thread extends the batch meanwhile.
    body = {"checks": list(batch._checks), "mutations": list(batch._mutations)}
    return await commit(gateways, body, gateways.deadline(), idempotency_key=idempotency_key)


async def commit(
    gateways: Gateways,
    body: Json,
    deadline: float,
    *,
    transaction: str | None = None,
    idempotency_key: str | None = None,
) -> Commit:
    """Commits the interactive transaction with the given id, or else the contents of `body`."""
    result = await _send(gateways, body, deadline, transaction, idempotency_key)
    stamp = result.get("versionstamp")
    return Commit(int(result["version"]), bytes.fromhex(stamp) if stamp else None)


async def add_and_get(gateways: Gateways, key: Key, number: int, idempotency_key: str | None) -> int:
    body = {"mutations": single_add(key, number)._mutations, "returning": True}
    result = await _send(gateways, body, gateways.deadline(), None, idempotency_key)
    return int(result["results"][0]["counter"])


async def _send(
    gateways: Gateways, body: Json, deadline: float, transaction: str | None, idempotency_key: str | None
) -> Json:
    await gateways.io.watches_started(deadline)
    path = f"/v1/transactions/{transaction}/commit" if transaction else "/v1/transactions"
    body = {**body, "idempotency_id": idempotency_key or uuid.uuid4().hex}
    response = await gateways.request("POST", path, deadline=deadline, json=body, pinned=bool(transaction), grace=True)
    result: Json = response.json()
    return result
