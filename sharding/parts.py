"""Finds a user's custom parts by name, and hashes their source without running any of it.

A *part* is a user's block, loss, codec, optimizer or schedule, and its *kind* says which. It is looked for in this
order: among those that the starting program gave to `tessera.register`, among the entry points of installed packages,
and in the working folder. A name alone imports nothing from that folder; see `sharding.project_parts`.

A part imports torch, which a MeshActor never does. So the launcher asks each custom part once for its bytes and its
state, and writes the answer into the config as plain values. MeshActors, planner and admission read only those.
"""

from __future__ import annotations

import contextlib
import difflib
import json
import os
import pickle
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from importlib.metadata import EntryPoints, entry_points
from pathlib import Path
from typing import Any, NamedTuple

from sharding.block_source import SourceError, block_source, code_hash
from sharding.project_parts import files_hash, is_allowed, package_files, project_names, project_part

REGISTERED = "TESSERA_REGISTERED_PARTS"
"""Variable with the private folder in which a program has left its parts for the processes that it starts."""
BUILT_IN = {
    "codec": ("dense", "quantized", "transform"),
    "optimizer": ("adamw", "sgd", "muon"),
    "outer_optimizer": ("nesterov",),
    "schedule": ("cosine", "constant", "wsd", "linear"),
}
"""The names of Tessera's own methods, by kind. They need neither a hash nor consent, and no custom part takes them."""


class PartError(ValueError):
    """A custom part cannot be found or used. The message is one sentence for the user."""

    needs_traceback = True
    """If a worker raises it, the user also gets the traceback, which leads into the part's code."""


@dataclass(frozen=True)
class Part:
    """Code that is known by name, and not imported yet."""

    origin: str
    """Where it comes from, for people."""
    source_hash: str
    load: Callable[[], Any]
    """Imports it, and returns the class or function."""
    written_source: str = ""
    source_problem: str = ""
    written_hash: str | None = None
    """What `block_source` and `code_hash` have given in the program that has registered the part. Only that program
    knows all names of its script, and the cells of its notebook."""

    def code_hash(self) -> str:
        """Import it, and return the hash of the user's code that it uses; empty if that cannot be told."""
        return code_hash(self.load()) if self.written_hash is None else self.written_hash

    def source(self) -> str:
        """Return a block as the module that an export has. Raises SourceError."""
        if self.source_problem:
            raise SourceError(self.source_problem)
        return self.written_source or block_source(self.load())


class UsedPart(NamedTuple):
    """A custom part as a run's config names it."""

    kind: str
    name: str
    source_hash: str


_in_process: dict[tuple[str, str], Callable[[], Part]] = {}
"""(Kind, name) -> returns a part that this process has registered itself, while it trains with them."""


@contextlib.contextmanager
def using_parts(parts: Mapping[tuple[str, str], Callable[[], Part]]) -> Iterator[None]:
    """Find these parts before all others while the block lasts. They are the caller's own objects, and no copies."""
    load_part.cache_clear()
    outer = dict(_in_process)
    _in_process.update(parts)
    try:
        yield
    finally:
        _in_process.clear()
        _in_process.update(outer)
        load_part.cache_clear()


def is_custom(kind: str, name: str) -> bool:
    """Whether a setting with this value names a user's part."""
    return bool(name) and name not in BUILT_IN.get(kind, ())


def known_names(kind: str) -> list[str]:
    """Return the names of the built-in parts of a kind, and then those of the custom ones that this process finds."""
    custom = {*_entry_points(kind).names, *_registered_names(kind), *project_names(_group(kind))}
    return [*BUILT_IN.get(kind, ()), *sorted(custom)]


def is_known(kind: str, name: str) -> bool:
    """Whether a name is that of a built-in part, or of a custom one that this process finds."""
    return name in known_names(kind) or project_part(_group(kind), name) is not None


def find_part(kind: str, name: str, expected_hash: str | None = None) -> Part:
    """Return the custom part of this kind and name. Raises PartError, also if its source is not the expected one."""
    part = _registered(kind, name) or _installed(kind, name) or _in_project(kind, name)
    if part is None:
        remedy = "Install the package that has it, or register it in the program that calls Tessera."
        if ":" in name:
            remedy = f"Run the command in the folder that has the module {name.partition(':')[0]!r}."
        raise PartError(f"The {kind} {name!r} is not on this machine. {remedy}{_alternatives(name, known_names(kind))}")
    if expected_hash not in (None, part.source_hash):
        raise PartError(
            f"The {kind} {name!r} on this machine ({part.origin}) is not that of the run: its source has the hash "
            f"{part.source_hash[:12]}, the run's {str(expected_hash)[:12]!r}. Install the same version as its owner."
        )
    return part


def _group(kind: str) -> str:
    return "tessera.losses" if kind == "loss" else f"tessera.{kind}s"


def _entry_points(kind: str) -> EntryPoints:
    return entry_points(group=_group(kind))


def _in_project(kind: str, name: str) -> Part | None:
    if (part := project_part(_group(kind), name)) is None:
        return None

    def load() -> Any:
        if not is_allowed(name, part):
            raise PartError(
                f"A checkpoint or a model names the {kind} {name!r}, which is {part.origin}. To let that code run, "
                f"name it in your own settings, or add --allow-part {name} to a command that loads a model."
            )
        return part.load()

    return Part(part.origin, part.source_hash, load)


def _installed(kind: str, name: str) -> Part | None:
    points = {point.value: point for point in _entry_points(kind).select(name=name)}
    if len(points) > 1:
        raise PartError(f"The {kind} {name!r} is installed twice, as {' and '.join(points)}. Remove one of them.")
    if not points:
        return None
    (point,) = points.values()
    package = f" of {point.dist.name} {point.dist.version}" if point.dist else ""
    return Part(point.value + package, source_hash(point.module, point.attr or ""), point.load)


def _alternatives(name: str, known: Collection[str]) -> str:
    """Return the sentences that list the known names, and suggest the one that a typo may have meant."""
    if not known:
        return ""
    meant = difflib.get_close_matches(name.lower(), known, n=1, cutoff=0.7)
    return f" There are: {', '.join(sorted(known))}." + (f" Did you mean {meant[0]}?" if meant else "")


@cache
def load_part(kind: str, name: str, expected_hash: str = "") -> Any:
    """Import a part, unless its source differs from the expected one. Raises PartError."""
    part = find_part(kind, name, expected_hash or None)
    try:
        return part.load()
    except PartError:
        raise
    except Exception as error:
        raise PartError(f"The {kind} {name!r} cannot be imported: {type(error).__name__}: {error}") from error


def source_hash(module: str, attribute: str) -> str:
    """Return a hash of all Python files of the top-level package that has an object. Raises PartError."""
    top = module.partition(".")[0]
    spec = next(filter(None, (finder.find_spec(top, None) for finder in sys.meta_path)), None)
    if spec is None or not (spec.submodule_search_locations or spec.has_location):
        raise PartError(f"The module {top} is not on this machine. Install its package again.")
    return files_hash(f"{module}:{attribute}", package_files(spec))


def _registered_folder() -> Path | None:
    """Return the folder that `tessera.registry` has left. Other machines of a cluster have only the variable."""
    folder = Path(os.environ.get(REGISTERED) or os.devnull)
    return folder if folder.is_dir() and folder.stat().st_uid == os.getuid() else None


def _registered_names(kind: str) -> list[str]:
    folder = _registered_folder()
    keys = json.loads((folder / "parts.json").read_bytes())["parts"] if folder else ()
    handed_over = [key.partition(" ")[2] for key in keys if key.startswith(f"{kind} ")]
    return handed_over + [name for its_kind, name in _in_process if its_kind == kind]


def _registered(kind: str, name: str) -> Part | None:
    if (kind, name) in _in_process:
        return _in_process[kind, name]()
    folder = _registered_folder()
    if folder is None:
        return None
    listed = json.loads((folder / "parts.json").read_bytes())
    if (entry := listed["parts"].get(f"{kind} {name}")) is None:
        return None
    if entry["problem"]:
        raise PartError(entry["problem"])
    sys.path += [place for place in listed["path"] if place not in sys.path]  # last: they must not hide our packages
    found_hash = entry["hash"] or source_hash(entry["module"], entry["attribute"])
    origin = f"{entry['module']}:{entry['attribute']}"
    source = entry.get("source", ""), entry.get("source_problem", ""), entry.get("code_hash")
    return Part(origin, found_hash, lambda: pickle.loads((folder / entry["file"]).read_bytes()), *source)
