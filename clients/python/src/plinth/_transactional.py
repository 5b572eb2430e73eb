"""The `transactional` decorator."""

import functools
import inspect
from collections.abc import Callable
from typing import Any, ParamSpec, Protocol, TypeVar, overload

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
X_contra = TypeVar("X_contra", contravariant=True)


def finished(result: R) -> R:
    """Rejects a lazy result, whose code would run after the transaction has ended."""
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(f"a transaction's function must not return a {type(result).__name__}")
    return result


class Transactional(Protocol[X_contra, P, R_co]):
    """A function that runs in its own transaction, or in the one passed as its first argument."""

    @overload
    def __call__(self, transaction: X_contra, /, *args: P.args, **kwargs: P.kwargs) -> R_co: ...

    @overload
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...


class TransactionalMethod(Protocol[X_contra, P, R_co]):
    """A method that is `Transactional` once it is bound."""

    @overload
    def __get__(self, instance: None, owner: type, /) -> Callable[..., R_co]: ...

    @overload
    def __get__(self, instance: object, owner: type | None = None, /) -> Transactional[X_contra, P, R_co]: ...


def transactional(kind: type, function: Callable[..., R], run: Callable[..., R]) -> Any:
    """Wraps a function so that `run` supplies its transaction, unless the caller passes one of type `kind`.

    Methods are recognized by the name of their first parameter. Unlike a descriptor, this also works below other
    decorators, and the wrapper remains a plain function, which process pools can pickle.
    """
    position = 1 if next(iter(inspect.signature(function).parameters), None) in {"self", "cls"} else 0

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> R:
        receiver, rest = args[:position], args[position:]
        if rest and isinstance(rest[0], kind):
            return function(*args, **kwargs)
        return run(lambda transaction: function(*receiver, transaction, *rest, **kwargs))

    return call
