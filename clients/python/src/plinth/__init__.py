"""Client of Plinth, a strictly serializable transactional key-value cluster."""

from plinth import tuples
from plinth._async.database import AsyncDatabase
from plinth._async.lease import AsyncLease
from plinth._async.lock import AsyncLock
from plinth._async.transaction import AsyncTransaction
from plinth._async.watch import AsyncWatch
from plinth._blocking.database import Database
from plinth._blocking.lease import Lease
from plinth._blocking.lock import Lock
from plinth._blocking.transaction import Transaction
from plinth._blocking.watch import Watch
from plinth._results import Change, Commit, Entry, KeyFields, Versioned
from plinth._writes import Batch
from plinth.errors import (
    AbortedError,
    CertificateError,
    CheckFailedError,
    LockLostError,
    LockTimeoutError,
    PlinthError,
    RefusedError,
    UnavailableError,
)

__version__ = "0.5.0"

__all__ = [
    "AbortedError",
    "AsyncDatabase",
    "AsyncLease",
    "AsyncLock",
    "AsyncTransaction",
    "AsyncWatch",
    "Batch",
    "CertificateError",
    "Change",
    "CheckFailedError",
    "Commit",
    "Database",
    "Entry",
    "KeyFields",
    "Lease",
    "Lock",
    "LockLostError",
    "LockTimeoutError",
    "PlinthError",
    "RefusedError",
    "Transaction",
    "UnavailableError",
    "Versioned",
    "Watch",
    "tuples",
]
