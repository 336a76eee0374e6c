"""Versions of Tessera and of the packages that matter for a run."""

from __future__ import annotations

import platform
from functools import cache
from importlib import metadata

from actors.transport.connections.version import PROTOCOL

VERSION = "0.14.0"
"""Tessera's own version. pyproject.toml reads it from here."""
PACKAGES = ("torch", "ray", "deepspeed", "numpy", "wandb", "rich", "omegaconf", "pydantic", "msgpack", "cryptography")


def versions() -> dict[str, str | None]:
    """Return versions by package name, and `python` and `platform`; None for a package that is not installed.

    They are read from package metadata, so nothing is imported.
    """
    own = {"python": platform.python_version(), "platform": platform.platform(), "tessera": VERSION}
    return own | {name: _version(name) for name in PACKAGES}


def version_line() -> str:
    """Return one line for `tessera --version`, such as `tessera 0.2.0 (torch 2.13.0, ray 2.61.0, python 3.14.8)`."""
    others = "".join(f"{name} {_version(name) or 'not installed'}, " for name in ("torch", "ray"))
    return f"tessera {VERSION} ({others}python {platform.python_version()}, protocol {PROTOCOL})"


@cache
def _version(name: str) -> str | None:
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        return None
