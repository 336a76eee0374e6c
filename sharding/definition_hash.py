"""Hashes a custom part (see `sharding.parts`) that a script or a notebook defines.

Such a part has no package whose files could be hashed. So the hash covers its bytecode, and recursively the values and
definitions that it uses in its own module. Anything from another module counts only by its name.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from functools import partial
from types import CodeType, FunctionType


def definition_hash(part: object, module: str) -> str:
    """Return a hash of the compiled code of a class or a function, and of what it uses in its module."""
    return hashlib.sha256(repr(list(_definition(part, module, set()))).encode()).hexdigest()


def _definition(thing: object, module: str, seen: set[int]) -> Iterator[object]:
    """Yield what defines a class or function of a script or a notebook, and what it uses there.

    A notebook has no source file, and the rest of a script, such as its number of steps, is not part of the block.
    """
    if isinstance(thing, str | bytes | int | float | None):
        yield thing
        return
    if id(thing) in seen:
        return
    parts: list[object] = []
    match thing:
        case tuple() | list():
            parts = list(thing)
        case dict():
            parts = [item for pair in thing.items() for item in pair]
        case set() | frozenset():
            parts = sorted(thing, key=repr)
        case partial():
            parts = [thing.func, thing.args, thing.keywords]
        case staticmethod() | classmethod():
            parts = [thing.__func__]
        case property():
            parts = [thing.fget]
        case CodeType():
            parts = [thing.co_code, thing.co_names, thing.co_consts]
        case FunctionType() if thing.__module__ == module:
            used = [thing.__globals__.get(name) for name in _names(thing.__code__)]
            cells = [cell.cell_contents for cell in thing.__closure__ or ()]
            parts = [thing.__code__, thing.__defaults__, thing.__kwdefaults__, *used, *cells]
            parts.append(getattr(thing, "__wrapped__", None))
        case type() if thing.__module__ == module:
            skipped = ("__firstlineno__", "__module__", "__slotnames__")
            parts = [
                *thing.__bases__,
                *(item for pair in vars(thing).items() if pair[0] not in skipped for item in pair),
            ]
        case _:
            yield getattr(thing, "__name__", type(thing).__name__)
    seen.add(id(thing))
    for part in parts:
        yield from _definition(part, module, seen)


def _names(code: CodeType) -> Iterator[str]:
    """Yield the global names and attributes that a function uses, also in its inner functions."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)
