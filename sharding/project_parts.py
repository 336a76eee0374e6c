"""Finds custom parts in the files of the working folder, which nobody has installed.

Such a part is named `module:attribute`, or by an entry point in the folder's pyproject.toml. Finding and hashing one
runs none of its code. It is imported only after `allow`, because a name may also come from a checkpoint, a model or a
ticket, and a folder may have been downloaded with them.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import importlib
import json
import os
import pkgutil
import re
import sys
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from sharding.block_source import OF_TESSERA

ALLOWED = "TESSERA_PROJECT_PARTS"
"""Variable with the allowed names and their folders, as JSON. A driver passes it on to its workers."""
_TARGET = re.compile(r"((?:[^\W\d]\w*\.)*[^\W\d]\w*):((?:[^\W\d]\w*\.)*[^\W\d]\w*)")

_imported: dict[Path, dict[Path, bytes]] = {}
"""A project's root -> its files as this process has imported them."""


@dataclass(frozen=True)
class ProjectPart:
    """A class or a function in a project's files."""

    root: Path
    """The folder that has its top-level module."""
    module: str
    attribute: str

    @property
    def origin(self) -> str:
        """Where it is, for people."""
        return f"{self.module}:{self.attribute} in {self.root}"

    @property
    def source_hash(self) -> str:
        """The hash of its package, and of the project's other files that the package imports."""
        return files_hash(f"{self.module}:{self.attribute}", self._files())

    def load(self) -> Any:
        """Import it as its files are now. Raises ImportError, and whatever they raise."""
        files = {path: path.read_bytes() for path in self._files().values()}
        _forget_others(self.root, files)
        if self.root not in _imported and str(self.root) not in sys.path:
            sys.path.append(str(self.root))  # last: the project's files must not hide a library
        _imported.setdefault(self.root, {}).update(files)
        importlib.invalidate_caches()
        spec = find_spec(self._top)
        if spec is not None and not files.keys() & {path.resolve() for path in package_files(spec).values()}:
            raise ImportError(f"Python has another module {self._top} ({spec.origin}). Rename yours.")
        wrote_bytecode = sys.dont_write_bytecode
        sys.dont_write_bytecode = True  # it would hide an edit of the same size within a second
        try:
            return pkgutil.resolve_name(f"{self.module}:{self.attribute}")
        finally:
            sys.dont_write_bytecode = wrote_bytecode

    @property
    def _top(self) -> str:
        return self.module.partition(".")[0]

    def _files(self) -> dict[str, Path]:
        spec = PathFinder.find_spec(self._top, [str(self.root)])
        files = {place: path.resolve() for place, path in package_files(spec).items()} if spec else {}
        unread = list(files.values())
        while unread:
            for module in _imports_of(unread.pop()):
                path = _file_of(self.root, module)
                if path is not None and module.partition(".")[0] not in OF_TESSERA and path not in files.values():
                    files[f"../{module}"] = path
                    unread.append(path)
        return files


def project_part(group: str, name: str) -> ProjectPart | None:
    """Return the part of this name in a group of entry points, if the project has it."""
    for folder in _folders(name):
        if part := _part_in(folder, _entry_points(folder).get(group, {}).get(name, name)):
            return part
    return None


def project_names(group: str) -> list[str]:
    """Return the names that the working folder's pyproject.toml has in a group of entry points."""
    return [name for folder in _folders("") for name in _entry_points(folder).get(group, {})]


def parts_named(texts: Iterable[str]) -> Iterator[tuple[str, ProjectPart]]:
    """Yield each of these texts that names a part in the working folder, of any kind, with that part."""
    for folder in _folders(""):
        groups = _entry_points(folder).values()
        for text in texts:
            for target in [points[text] for points in groups if text in points] or [text]:
                if part := _part_in(folder, target):
                    yield text, part


def allow(name: str) -> None:
    """Let this process and its workers import the working folder's part of this name."""
    os.environ[ALLOWED] = json.dumps(_allowed() | {name: os.getcwd()})


def is_allowed(name: str, part: ProjectPart) -> bool:
    """Whether `allow` has been called for a part, here or by the driver of this process."""
    folder = _allowed().get(name)
    # A node of a Ray job may have unpacked the driver's folder in another place.
    return folder is not None and (part.root.is_relative_to(folder) or not os.path.isdir(folder))


def package_files(spec: ModuleSpec) -> dict[str, Path]:
    """Return the Python files of a top-level package or module, by their places in it."""
    folders = [Path(location) for location in spec.submodule_search_locations or ()]
    files = {path.relative_to(folder).as_posix(): path for folder in folders for path in folder.rglob("*.py")}
    # Editors make hidden copies.
    visible = {place: path for place, path in files.items() if "/." not in f"/{place}"}
    return visible if files else {"": Path(str(spec.origin))}


def files_hash(target: str, files: Mapping[str, Path]) -> str:
    """Return the hash of `module:attribute` with its files."""
    digest = hashlib.sha256(target.encode())
    for place, path in sorted(files.items()):
        digest.update(f"\0{place}\0".encode() + path.read_bytes().replace(b"\r\n", b"\n"))
    return digest.hexdigest()


def _allowed() -> dict[str, str]:
    return dict(json.loads(os.environ.get(ALLOWED) or "{}"))


def _folders(name: str) -> list[Path]:
    """Return the folder in which a name was allowed, and the working folder."""
    folders = [Path(folder)] if (folder := _allowed().get(name)) else []
    with contextlib.suppress(FileNotFoundError):  # it was deleted
        folders.append(Path.cwd())
    return folders


def _entry_points(folder: Path) -> dict[str, dict[str, str]]:
    """Return Tessera's groups of entry points in a folder's pyproject.toml; none if that cannot be read."""
    try:
        groups = tomllib.loads((folder / "pyproject.toml").read_text("utf-8"))["project"]["entry-points"]
        return {group: dict(points) for group, points in groups.items() if group.startswith("tessera.")}
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return {}


def _part_in(folder: Path, target: str) -> ProjectPart | None:
    if (named := _TARGET.fullmatch(str(target))) is None:
        return None
    module, attribute = named.groups()
    roots = [root for root in (folder, folder / "src") if _file_of(root, module)]
    return ProjectPart(roots[0], module, attribute) if roots else None


def _file_of(root: Path, module: str) -> Path | None:
    place = root.joinpath(*module.split("."))
    return next((path.resolve() for path in (place / "__init__.py", Path(f"{place}.py")) if os.path.isfile(path)), None)


def _imports_of(file: Path) -> Iterator[str]:
    """Yield the modules that a file may import, with their packages. Relative names are taken to be in its folder."""
    try:
        nodes = list(ast.walk(ast.parse(file.read_bytes())))
    except SyntaxError, ValueError:  # its import says so
        return
    for node in nodes:
        names = []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            package = file.parent.name if node.level else ""
            names = [".".join(filter(None, (package, node.module, alias.name))) for alias in node.names]
        for name in names:
            pieces = name.split(".")
            yield from (".".join(pieces[:count]) for count in range(1, len(pieces) + 1))


def _forget_others(root: Path, files: Mapping[Path, bytes]) -> None:
    """Unload what a notebook or a test has imported from another project, or from files that were edited since."""
    for earlier, read in list(_imported.items()):
        if earlier == root and all(files.get(path, content) == content for path, content in read.items()):
            continue
        places = {str(path) for path in read}
        loaded = [name for name, module in list(sys.modules.items()) if _file_name(module) in places]
        tops = {name.partition(".")[0] for name in loaded} - {"__main__"}
        for name in [name for name in sys.modules if name.partition(".")[0] in tops]:
            del sys.modules[name]
        if earlier != root and str(earlier) in sys.path:
            sys.path.remove(str(earlier))
        del _imported[earlier]


def _file_name(module: object) -> object:
    """Return a module's `__file__`. It reads `__dict__`, since a lazy module imports all its parts on `getattr`."""
    return getattr(module, "__dict__", {}).get("__file__")
