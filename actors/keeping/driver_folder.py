"""Reads the folders of the driver's node from any node of its Ray cluster, as a file system of fsspec.

`ray-driver://COPIES/PATH` is answered by the run's `CheckpointMirror`, the *mirror*: a Ray actor on the driver's node.
COPIES is the setting `checkpoint.copies`, which names that actor. A stage that is loaded in this way needs no room
on the disk, and fetches only its own blocks, whatever layout has written them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import fsspec
import ray

from actors.interface.spec import NAMESPACE

PROTOCOL = "ray-driver"
ANSWER_S = 120.0
"""The time for one call, which reads a few megabytes at most."""


def mirror_name(copies: str) -> str:
    """Return the name of the actor on the driver's node, for a `checkpoint.copies`."""
    return f"tessera-checkpoints/{copies}"


def driver_url(copies: str, path: str) -> str:
    """Return the URL of a folder with this absolute path on the driver's node."""
    return f"{PROTOCOL}://{copies}{path}"


def register_driver_folders() -> None:
    """Register the `ray-driver://` protocol with fsspec in this process."""
    fsspec.register_implementation(PROTOCOL, DriverFolders, clobber=True)


class DriverFolders(fsspec.AbstractFileSystem):  # type: ignore[misc]
    """A read-only file system over the driver's folders.

    A mirror that does not answer is an OSError, as an unreachable network share would be.
    """

    protocol = PROTOCOL
    root_marker = "/"

    def __init__(self, copies: str) -> None:
        super().__init__()
        self._copies = copies
        self._mirror: Any = None

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        _, is_url, rest = path.partition(f"{PROTOCOL}://")
        return f"/{rest.partition('/')[2]}" if is_url else path

    @staticmethod
    def _get_kwargs_from_urls(path: str) -> dict[str, str]:
        return {"copies": path.removeprefix(f"{PROTOCOL}://").partition("/")[0]}

    def _ask(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Run a function on the driver's node, and return its result or raise its error."""
        try:
            self._mirror = self._mirror or ray.get_actor(mirror_name(self._copies), namespace=NAMESPACE)
            return ray.get(self._mirror.on_disk.remote(function, *arguments), timeout=ANSWER_S)
        except ray.exceptions.RayTaskError as error:
            raise error.cause from None
        except (ray.exceptions.RayError, ValueError) as error:
            raise OSError("the driver's node does not answer") from error

    def ls(self, path: str, detail: bool = True, **options: Any) -> Any:
        """List a folder."""
        return self._ask(_list, path, detail)

    def info(self, path: str, **options: Any) -> Any:
        """Return the type and size of a file."""
        return self._ask(_describe, path)

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **options: Any) -> Any:
        """Return a range of a file."""
        return self._ask(_read, path, start, end)


def _list(path: str, detail: bool) -> Any:
    return fsspec.filesystem("file").ls(path, detail=detail)


def _describe(path: str) -> Any:
    return fsspec.filesystem("file").info(path)


def _read(path: str, start: int | None, end: int | None) -> Any:
    return fsspec.filesystem("file").cat_file(path, start, end)
