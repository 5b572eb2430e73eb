"""Client of Plinth, a strictly serializable transactional key-value cluster."""

from plinth import tuples
from plinth._async.database import AsyncDatabase
from plinth._async.transaction import AsyncTransaction
from plinth._async.watch import AsyncWatch
from plinth._blocking.database import Database
from plinth._blocking.transaction import Transaction
from plinth._blocking.watch import Watch
from plinth._results import Change, Commit, Versioned
from plinth._writes import Batch
from plinth.errors import (
    AbortedError,
    CertificateError,
    CheckFailedError,
    PlinthError,
    RefusedError,
    UnavailableError,
)

__all__ = [
    "AbortedError",
    "AsyncDatabase",
    "AsyncTransaction",
    "AsyncWatch",
    "Batch",
    "CertificateError",
    "Change",
    "CheckFailedError",
    "Commit",
    "Database",
    "PlinthError",
    "RefusedError",
    "Transaction",
    "UnavailableError",
    "Versioned",
    "Watch",
    "tuples",
]
