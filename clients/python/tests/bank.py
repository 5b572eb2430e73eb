"""The bank workload, for both clients.

Each transfer writes its ledger entry before its concurrent reads and the balances after them, so a transaction
that commits in part, twice or from stale reads makes the ledger and the balances disagree.
"""

import asyncio
import random
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import plinth
from conftest import PATIENCE
from plinth.tuples import unpack

ACCOUNTS = [f"accounts/{number}" for number in range(6)]
DEPOSIT = 100
TELLERS = 2


class Transfer(NamedTuple):
    id: uuid.UUID
    payer: str
    payee: str
    amount: int

    def record(self, tx: plinth.Transaction | plinth.AsyncTransaction) -> None:
        tx.add(("ledger", *self), 1)

    def settle(self, tx: plinth.Transaction | plinth.AsyncTransaction, payer: bytes, payee: bytes) -> None:
        tx.put(self.payer, str(int(payer) - self.amount))
        tx.put(self.payee, str(int(payee) + self.amount))


class Branch:
    """Tellers that share one client, and audit the total after each transfer."""

    def __init__(self, urls: list[str], closed: threading.Event) -> None:
        self.urls = urls
        self.closed = closed
        self.acknowledged: list[Transfer] = []

    def next_transfer(self) -> Transfer | None:
        return (
            None if self.closed.is_set() else Transfer(uuid.uuid4(), *random.sample(ACCOUNTS, 2), random.randint(1, 20))
        )

    def acknowledge(self, transfer: Transfer, balances: list[bytes]) -> None:
        assert sum(map(int, balances)) == len(ACCOUNTS) * DEPOSIT, balances
        self.acknowledged.append(transfer)


class BlockingBranch(Branch):
    def work(self) -> None:
        with plinth.Database(*self.urls, timeout=PATIENCE) as db, ThreadPoolExecutor(3 * TELLERS) as threads:

            def move(tx: plinth.Transaction, transfer: Transfer) -> None:
                transfer.record(tx)
                transfer.settle(tx, *threads.map(tx.get, [transfer.payer, transfer.payee]))

            def teller(_: int) -> None:
                while transfer := self.next_transfer():
                    db.run(move, transfer)
                    self.acknowledge(transfer, db.run(lambda tx: [value for _, value in tx.list("accounts/")]))

            list(threads.map(teller, range(TELLERS)))


class AsyncBranch(Branch):
    def work(self) -> None:
        asyncio.run(self._work())

    async def _work(self) -> None:
        async with plinth.AsyncDatabase(*self.urls, timeout=PATIENCE) as db:

            async def move(tx: plinth.AsyncTransaction, transfer: Transfer) -> None:
                transfer.record(tx)
                transfer.settle(tx, *await asyncio.gather(tx.get(transfer.payer), tx.get(transfer.payee)))

            async def teller() -> None:
                while transfer := self.next_transfer():
                    await db.run(move, transfer)
                    self.acknowledge(transfer, await db.get_many(ACCOUNTS))

            await asyncio.gather(*(teller() for _ in range(TELLERS)))


def open_accounts(db: plinth.Database) -> None:
    for account in ACCOUNTS:
        db.put(account, str(DEPOSIT))


def reconcile(db: plinth.Database, branches: list[Branch]) -> None:
    """Checks that exactly the acknowledged transfers took effect, once each."""
    transfers = [transfer for branch in branches for transfer in branch.acknowledged]
    entries = db.list(("ledger",), one_version=False)
    assert {unpack(key)[1:]: int.from_bytes(count, "little") for key, count in entries} == dict.fromkeys(transfers, 1)
    balances = dict.fromkeys(ACCOUNTS, DEPOSIT)
    for transfer in transfers:
        balances[transfer.payer] -= transfer.amount
        balances[transfer.payee] += transfer.amount
    assert list(map(int, db.get_many(ACCOUNTS))) == list(balances.values())
