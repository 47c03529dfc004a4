"""Replace an exception that may quote the data of other callers by an empty one of its class.

Interceptors and handlers catch exceptions by class, and often put their text into a reply. So the
text is removed before any of them runs, and not only when the error is sent.
"""

import contextlib

from libevrpc.call.exceptions.classes import make_with
from libevrpc.call.exceptions.stand_in import stand_in

_TEXT = "a batch of several calls has failed; the server's log has the reason"
_MARK = "__evrpc_withheld__"


def withheld(exception: BaseException, whole: tuple[type[BaseException], ...]) -> BaseException:
    """Return an exception of the same class, without the text, attributes, cause and traceback.

    The members of a group stay as they are if they belong to one of the classes in `whole`.
    """
    made: BaseException
    if isinstance(exception, BaseExceptionGroup):
        members = [
            each if isinstance(each, whole) else withheld(each, whole)
            for each in exception.exceptions
        ]
        made = BaseExceptionGroup.__new__(type(exception), _TEXT, members)
    else:
        made = _empty(type(exception))
    vars(made)[_MARK] = True
    return made


def is_withheld(exception: BaseException) -> bool:
    """Return True for a result of `withheld`, whose original has been logged."""
    return _MARK in vars(exception)


def _empty(kind: type[BaseException]) -> BaseException:
    attributes = {"args": (_TEXT,)}
    with contextlib.suppress(Exception):  # its `__str__` may need other attributes
        made = make_with(kind, attributes)
        if _TEXT in str(made):
            return made
    with contextlib.suppress(Exception):  # it may allow no subclass, as Pydantic's error does
        return stand_in(kind, attributes, _TEXT, frozenset())
    bases = (each for each in kind.__mro__ if issubclass(each, BaseException))
    builtin = next(each for each in bases if each.__module__ == "builtins")
    return stand_in(type(kind.__name__, (builtin,), {}), attributes, _TEXT, frozenset())
