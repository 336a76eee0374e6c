"""Checks, at the start of a command, that Python finds Tessera's own packages.

Their names are common, such as `checkpoint`, so a folder of the user's may hide one of them.
"""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

PACKAGES = ("actors", "checkpoint", "orchestrator", "sharding", "tessera")
ROOT = Path(__file__).resolve().parents[3]
"""The folder that contains the packages: the sources, or the `site-packages` of an installation."""


class HiddenPackageError(ImportError):
    """Python would import a foreign package instead of Tessera's."""


def check_packages() -> None:
    """Raise HiddenPackageError if another package is found first under the name of one of ours."""
    for name in PACKAGES:
        spec = find_spec(name)
        locations = [*(spec.submodule_search_locations or ()), spec.origin] if spec else []
        place = next((Path(location).resolve() for location in locations if location), ROOT / name)
        if place != ROOT / name:
            raise HiddenPackageError(
                f"{place} hides Tessera's own package `{name}`. Start from another folder, and without {place.parent} "
                "in PYTHONPATH."
            )
