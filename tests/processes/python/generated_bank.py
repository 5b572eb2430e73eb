"""Runs examples/python/bank.py through a client that was generated from the applications' OpenAPI document.

usage: generated_bank.py URL... [--seconds N], with the package `plinth_client` and the example on the path.
"""

import time
from collections.abc import Sequence
from typing import Any

import bank
from plinth_client import Client
from plinth_client.api.keys import list_keys
from plinth_client.api.transactions import transact
from plinth_client.models import Page, Problem, TransactionAnswer, TransactionRequest


class GeneratedPlinth:
    """Has the methods of the example's own client."""

    def __init__(self, urls: Sequence[str]) -> None:
        self.client = Client(urls[0], headers={"Accept": "application/json"}, httpx_args={"trust_env": False})

    def ask(self, method: str, path: str, pinned: bool, params: bank.Json) -> bank.Json:
        assert (method, path) == ("GET", "/v1/keys")
        return self.call(list_keys, Page, pinned, **params)

    def transact(self, **transaction: Any) -> bank.Json:
        return self.call(transact, TransactionAnswer, False, body=TransactionRequest.from_dict(transaction))

    def call(self, operation: Any, expected: type[Any], pinned: bool, **arguments: Any) -> bank.Json:
        deadline = time.monotonic() + bank.PATIENCE
        while isinstance(result := operation.sync(client=self.client, **arguments), Problem):
            has_expired = pinned and result.code == "transaction_too_old"
            if has_expired or not result.retryable or time.monotonic() > deadline:
                raise bank.RefusedError(result.to_dict())
            time.sleep(0.1)
        assert isinstance(result, expected), result
        return dict(result.to_dict())


bank.Plinth = GeneratedPlinth
bank.main()
