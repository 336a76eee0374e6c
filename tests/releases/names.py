"""Lists the names and signatures that a release has, and says which of them the present code lacks.

    PYTHONPATH=CHECKOUT python tests/releases/names.py CHECKOUT tests/releases/RELEASE/names.txt.xz

The list has one name a line, such as `package.module:Class.method(self, needed, optional=..., *, keyword)`.
This file imports nothing of the project, so that it runs with the checkout of any release.
"""

from __future__ import annotations

import ast
import dis
import enum
import functools
import importlib
import inspect
import lzma
import sys
from collections.abc import Iterator
from inspect import Parameter, Signature
from pathlib import Path

PACKAGES = ("tessera", "orchestrator", "actors", "sharding", "checkpoint")


def listed_names(root: Path) -> Iterator[str]:
    """Yield the lines of the list for the checkout at `root`, which must be the one that Python imports."""
    for path in sorted(file for package in PACKAGES for file in (root / package).rglob("*.py")):
        if path.stem == "__main__":
            continue
        module = importlib.import_module(
            ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
        )
        assert path.samefile(module.__file__), f"{module.__name__} was imported from another checkout"
        yield f"{module.__name__}:"
        for name in sorted({*_defined(path), *vars(module).get("__all__", ())}):
            if name.startswith("_"):
                continue
            value = getattr(module, name)
            yield f"{module.__name__}:{name}{_signature(value) or ''}"
            if (positional := _with_aliases(value)) is not None:
                yield f"{module.__name__}:{name}{positional}"
            for member in sorted(_members(value)):
                yield f"{module.__name__}:{name}.{member}{_signature(getattr(value, member, None)) or ''}"


def _defined(path: Path) -> Iterator[str]:
    """Yield the names that a module defines, or passes on with `import name as name`."""
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                yield from (one.id for one in getattr(target, "elts", [target]) if isinstance(one, ast.Name))
        elif isinstance(node, ast.ImportFrom):
            yield from (one.name for one in node.names if one.asname == one.name)


def _is_ours(value: object) -> bool:
    return str(getattr(value, "__module__", "")).partition(".")[0] in (*PACKAGES, "benchmarks")


def _members(value: object) -> set[str]:
    """Return the public methods, properties and fields of a class of the project, including inherited ones."""
    classes = filter(_is_ours, value.__mro__) if inspect.isclass(value) else ()
    return {name for one in classes for name in (*vars(one), *inspect.get_annotations(one)) if not name.startswith("_")}


class _Default:
    def __repr__(self) -> str:
        return "..."


def _signature(value: object) -> Signature | None:
    """Return the parameters of a function or class of the project, without types and without the default values."""
    if (
        not (inspect.isroutine(value) or inspect.isclass(value))
        or not _is_ours(value)
        or isinstance(value, enum.EnumType)
    ):
        return None
    if getattr(value, "_is_protocol", False):  # nobody can construct it
        return None
    try:
        parameters = inspect.signature(value).parameters.values()
    except (TypeError, ValueError):  # it has the constructor of a built-in class
        return None
    return Signature(
        [
            Parameter(one.name, one.kind, default=one.empty if one.default is one.empty else _Default())
            for one in parameters
        ]
    )


def _with_aliases(value: object) -> Signature | None:
    """Return the second way to construct a class with `accepts_aliases`, which its own signature does not show."""
    if not (inspect.isclass(value) and inspect.isfunction(value.__init__)):
        return None
    if "aliases" not in (given := inspect.getclosurevars(value.__init__).nonlocals):
        return None
    fields, order = _signature(value).parameters, given["order"]
    needed = {name for name, one in fields.items() if one.default is one.empty}
    needed |= {name for place, name in enumerate(order) if needed & {*order[place:]}}
    kinds = dict.fromkeys(order, Parameter.POSITIONAL_OR_KEYWORD)
    kinds |= {name: Parameter.KEYWORD_ONLY for name in (*fields, *given["aliases"]) if name not in order}
    return Signature(
        [
            Parameter(name, kind, default=Parameter.empty if name in needed else _Default())
            for name, kind in kinds.items()
        ]
    )


def _is_attribute(value: object, name: str) -> bool:
    """Whether the instances of a class have this name. A former property may now be set by a constructor."""
    constructors = (one.__init__ for one in getattr(value, "__mro__", ()) if inspect.isfunction(one.__init__))
    stored = (one.argval for init in constructors for one in dis.get_instructions(init) if one.opname == "STORE_ATTR")
    return name in _members(value) or name in stored


def why_broken(line: str) -> str:
    """Return why a program that uses this name of the list would fail now, or an empty text."""
    place, bracket, parameters = line.partition("(")
    module, _, path = place.partition(":")
    try:
        value: object = importlib.import_module(module)
        for name in filter(None, path.split(".")):
            value = getattr(value, name, None) if _is_attribute(value, name) else getattr(value, name)
        if bracket:
            positional = None if parameters.startswith("*") else _with_aliases(value)
            check_calls(bracket + parameters, positional or inspect.signature(value))
    except (ImportError, AttributeError, TypeError, ValueError) as error:
        return str(error)
    return ""


def check_calls(released: str, now: Signature) -> None:
    """Raise TypeError unless each call that fitted the released parameters still gives each value the same name."""
    then = _parsed(released)
    only, either, keywords = ([one.arg for one in part] for part in (then.posonlyargs, then.args, then.kwonlyargs))
    ordered = only + either
    needed = {name: name for name, default in zip(keywords, then.kw_defaults, strict=True) if default is None}
    now.bind(*ordered[: len(ordered) - len(then.defaults)], **needed)
    now.bind(*only, **dict.fromkeys(either + keywords + ["any other"] * bool(then.kwarg)))
    given = now.bind(*ordered, *["any other"] * 9 * bool(then.vararg), **needed).arguments
    if moved := [name for name in either if name in now.parameters and given.get(name) != name]:
        raise TypeError(f"{moved[0]} has another position")


@functools.cache
def _parsed(parameters: str) -> ast.arguments:
    return ast.parse(f"def released{parameters}: pass").body[0].args


if __name__ == "__main__":
    lines = "".join(f"{line}\n" for line in listed_names(Path(sys.argv[1])))
    Path(sys.argv[2]).write_bytes(lzma.compress(lines.encode()))
