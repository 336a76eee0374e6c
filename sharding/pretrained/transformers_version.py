"""Which version of transformers a machine needs, and its models' errors. Imports neither torch nor transformers."""

from __future__ import annotations

import re
from importlib import metadata

OLDEST = (5, 27)


class MissingLibraryError(ValueError):
    """This machine has no fit version of transformers. The message says what to install."""


class UnfitModelError(ValueError):
    """A model cannot be computed in stages. The message is the reason, as the second half of a sentence."""


def _is_recent(version: str) -> bool:
    return bool(re.fullmatch(r"[0-9]{1,3}\.[0-9]{1,3}", version)) and tuple(map(int, version.split("."))) >= OLDEST


def installed_version() -> str:
    """Return the first two numbers of this machine's version of transformers; empty if it has none."""
    try:
        return ".".join(metadata.version("transformers").split(".")[:2])
    except metadata.PackageNotFoundError:
        return ""


def requirement(version: str) -> str:
    """Return what pip must install for a run with this version, or for a new one. Raises ValueError."""
    if version and not _is_recent(version):
        raise ValueError(f"model.transformers_version must be two numbers, and at least {OLDEST[0]}.{OLDEST[1]}.")
    return f"transformers=={version}.*" if version else f"transformers>={OLDEST[0]}.{OLDEST[1]}"


def check_transformers(version: str = "") -> None:
    """Raise ValueError, which says what to install, unless this machine has a run's version or else a recent one.

    Another version may compute a layer differently, and then the replicas of a stage would not do the same work.
    """
    installed = installed_version()
    needed = requirement(version)
    if _is_recent(installed) and version in ("", installed):
        return
    what = f"This run computes with transformers {version}" if version else "This model needs transformers"
    raise MissingLibraryError(f"{what}, and this machine has {installed or 'none'}: run `pip install '{needed}'`.")
