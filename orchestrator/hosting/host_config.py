"""Loads the config of `tessera host`. A successor's begins with the settings of her club."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from orchestrator.config.given import config_files, from_argument, from_file, from_mapping, verbatim
from orchestrator.config.loading import given_keys, load
from orchestrator.config.run_config import RunConfig
from orchestrator.hosting.folder.settings import DEFAULTS
from orchestrator.hosting.host import loaded_for_host
from orchestrator.hosting.succession import inherited_club, inherited_settings


def host_config(
    path: str | Sequence[str] | None,
    arguments: Sequence[str],
    name: str = "",
    *,
    takes_over: bool = False,
    layers: Sequence[Mapping[str, Any]] = (),
    warn: Callable[[str], object] | None = None,
) -> tuple[RunConfig, frozenset[str]]:
    """Return the config, and the keys of the settings that people have chosen. Raises ValueError, OSError.

    For a successor, later sources override earlier ones: what the former host has chosen, her own files, the club's
    model and layout, and her command line. So she needs no file, and one with another model does no harm.

    Args:
        path: and `arguments`, `layers` and `warn`, as for `load`.
        arguments: see `path`.
        name: of the host, if the command has one.
        takes_over: whether the command asks to become the host.
        layers: see `path`.
        warn: see `path`.
    """
    sources = (*map(from_file, config_files(path)), *map(from_mapping, layers), *map(from_argument, arguments))
    run_id = next((str(one["run_id"]) for one in reversed(sources) if one.get("run_id")), str(DEFAULTS["run_id"]))
    club = inherited_club(run_id, name, takes_over=takes_over)
    recipe, fixed = ({}, {}) if club is None else inherited_settings(club)
    given = given_keys(path, arguments, layers)
    if "train.steps" in given:
        recipe.pop("train.epochs", None)

    def loaded(defaults: Mapping[str, Any]) -> RunConfig:
        return load(
            path, arguments, layers=[verbatim(fixed), *layers], warn=warn, defaults={**defaults, **verbatim(recipe)}
        )

    return loaded_for_host(loaded, name), given | recipe.keys()
