"""Loads the config of `tessera host`. It begins with what the club remembers, where the command relies on that."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from actors.participant.storage.state_dir import DECLARED_BOX, joined_folders
from actors.transport.connections.proxy import use_proxy
from checkpoint.sealing.format.charter import Admission
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import DECLARED, DEFAULT_ID, FILE, Training, is_stray
from orchestrator.club.folder.remembered import RememberedHost
from orchestrator.club.folder.settings import DEFAULTS, asked_settings, first_settings, settings_hash
from orchestrator.club.succession import NEXT_OWNER, inherited_club, inherited_settings, recorded_cut
from orchestrator.config.decided import SOURCE, is_decided
from orchestrator.config.given import config_files, from_argument, from_file, from_mapping, verbatim
from orchestrator.config.inherited import as_written, differences, with_codec_name, without_outdated
from orchestrator.config.loading import given_keys, load, plain_values
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.sources import from_arguments, merged, with_whole_values
from orchestrator.migrations.setting_names import NEW_NAMES
from orchestrator.migrations.stored_settings import former_data_defaults, omitted

ADMISSION = "checkpoint.admission"
FIRST_RULE: Admission = "trustees"
"""Who admits newcomers to a new club. A host who could choose that could collect all stages under false names."""
_ANOTHER = f"To found another club, add run_id={DEFAULT_ID} or any other name."


def settings_in(path: str | Sequence[str] | None) -> dict[str, Any] | None:
    """Return the settings in a command's config files; None if it has none. Raises ConfigError."""
    return with_whole_values(merged([from_file(file) for file in config_files(path)])) if path else None


def remembered_for(
    path: str | Sequence[str] | None, arguments: Sequence[str], name: str = "", *, continues: bool = False
) -> RememberedHost | None:
    """Return the settings that a command goes on from. Raises ConfigError.

    A command with a config file or a shared setting stands alone, unless it `continues`. Labs' jobs name no config
    file, so theirs go on from the club's settings, and a changed one is refused later, with advice.
    """
    named = from_arguments(arguments)
    run_id = _run_id([settings_in(path) or {}, named])
    stands_alone = not continues and bool(path or any(is_decided(key) for key in named.keys() - {"run_id"}))
    if not run_id and any(folder.parent.name == DEFAULT_ID for folder in _hosted("")):
        run_id = DEFAULT_ID
    elif not run_id:
        _check_founds_no_other(has_files=bool(path), stands_alone=stands_alone)
    if stands_alone and (path or not any(map(_is_of_labs, _hosted(run_id)))):
        return None
    remembered = RememberedHost.find(run_id or (DEFAULT_ID if path else ""), name)
    if remembered is None and not (run_id or path) and (hosted := _hosted("")):  # another --name, or no settings
        folder = hosted[0]
        raise ConfigError(
            f"This machine hosts {folder.parent.name} as {folder.name}. To go on with it, give --name {folder.name} "
            f"run_id={folder.parent.name}. {_ANOTHER}"
        )
    return remembered


def _hosted(run_id: str) -> list[Path]:
    return [
        folder for folder in joined_folders(run_id) if (folder / FILE).exists() and (run_id or not is_stray(folder))
    ]


def _is_of_labs(folder: Path) -> bool:
    return (folder / DECLARED).exists() or (folder / DECLARED_BOX).exists()


def _check_founds_no_other(*, has_files: bool, stands_alone: bool) -> None:
    """Refuse a command without a `run_id` that would begin a club of the default name beside the one that is meant."""
    hosted = _hosted("")
    if not hosted:
        if not has_files and (boxes := [folder for folder in joined_folders("") if _is_of_labs(folder)]):
            if (boxes[0] / NEXT_OWNER).exists():
                raise ConfigError("This lab has asked to become the host. First repeat `tessera host --take-over`.")
            raise ConfigError(
                f"This lab is a member of {boxes[0].parent.name}, which another lab hosts. `tessera join` takes part "
                f"in it, and `tessera set` asks for other settings. {_ANOTHER}"
            )
        return
    labs = [folder for folder in hosted if _is_of_labs(folder)]
    if has_files and labs:
        run_id = labs[0].parent.name
        raise ConfigError(
            f"This machine hosts {run_id}, but the config names no run_id. Add run_id={run_id}. {_ANOTHER}"
        )
    if stands_alone and not (has_files or labs):
        run_id = hosted[0].parent.name
        raise ConfigError(
            f"This machine hosts {run_id}, and these settings would found a second club. `tessera set {run_id}` with "
            f"them changes its training run, and `tessera host --continue` its next version. {_ANOTHER}"
        )


def other_clubs(run_id: str) -> Iterator[str]:
    """Yield a sentence for each further club of this machine, of which a command for this one would say nothing."""
    for folder in joined_folders(""):
        if folder.parent.name == run_id or not (folder / FILE).exists():
            continue
        if is_stray(folder):
            yield (
                f"An earlier command has begun a second club, {DEFAULT_ID}, and invited nobody. It is ignored, and you "
                f"can delete {folder.parent}."
            )
        elif _is_of_labs(folder):
            yield f"This command is for {run_id}. `tessera host run_id={folder.parent.name}` hosts the labs' club."


def taken_over_id(path: str | Sequence[str] | None, arguments: Sequence[str]) -> list[str]:
    """Return the `run_id=` that `--take-over` means if it names none: that of this machine's only club."""
    if _run_id([settings_in(path) or {}, *map(from_argument, arguments)]):
        return []
    clubs = sorted({club.notice.run_id for club in ClubFolder.all() if club.notice.charters})
    if clubs[1:] and DEFAULT_ID not in clubs:
        raise ConfigError(f"This machine is in several clubs. Add {' or '.join(f'run_id={one}' for one in clubs)}.")
    return [f"run_id={json.dumps(clubs[0])}"] if len(clubs) == 1 else []


def _run_id(sources: Sequence[Mapping[str, Any]]) -> str:
    """Return the id that the sources of a config name; empty if they name none. Raises ConfigError."""
    return str(plain_values(merged(sources), ["run_id"]).get("run_id") or "")


def host_config(
    path: str | Sequence[str] | None,
    arguments: Sequence[str],
    name: str = "",
    *,
    takes_over: bool = False,
    layers: Sequence[Mapping[str, Any]] = (),
    warn: Callable[[str], object] | None = None,
    remembered: RememberedHost | None = None,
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
        remembered: from `remembered_for`. These settings stay, unless a file or an argument names them anew.
    """
    earlier: list[dict[str, Any]] = []
    if remembered is not None:
        named = from_arguments(arguments)
        earlier = remembered.layers(settings_in(path), named)
        earlier.insert(0, {"run_id": remembered.folder.parent.name})
        path = None
    sources = (
        *map(from_file, config_files(path)),
        *earlier,
        *map(from_mapping, layers),
        *map(from_argument, arguments),
    )
    run_id = _run_id(sources) or str(DEFAULTS["run_id"])
    club = inherited_club(run_id, name, takes_over=takes_over)
    recipe, fixed = ({}, {}) if club is None else inherited_settings(club)
    fixed |= {} if club is None else recorded_cut(club)
    given = given_keys(path, arguments, layers).union(NEW_NAMES.get(key, key) for layer in earlier for key in layer)
    if "train.steps" in given:
        recipe.pop("train.epochs", None)

    def loaded(defaults: Mapping[str, Any]) -> RunConfig:
        return load(
            path,
            arguments,
            stored=[*earlier, verbatim(fixed)],
            layers=layers,
            warn=warn,
            defaults={**defaults, **verbatim(recipe)},
        )

    config = loaded_for_host(loaded, name, given | recipe.keys() | fixed.keys())
    if plain_values(merged(sources), [ADMISSION]).get(ADMISSION) not in (None, config.checkpoint.admission):
        (warn or sys.stderr.write)(
            f"tessera: warning: Remove {ADMISSION}, which is ignored: `tessera trustee rule` changes who admits.\n"
        )
    use_proxy(config.mesh.proxy)
    return config, given | recipe.keys()


def loaded_for_host(
    load: Callable[[Mapping[str, Any]], RunConfig], name: str = "", named: Collection[str] = ()
) -> RunConfig:
    """Return a host's config with the defaults and the model's revision that her club has begun with.

    Args:
        load: returns the config of the command, given the defaults of its settings.
        name: hers, if the command has one.
        named: the keys of the settings that people have chosen.

    Raises ConfigError.
    """
    try:
        config = load(DEFAULTS)
    except ValueError:  # the Hub's newest commit may be of a kind that Tessera refuses
        if (pinned := _with_a_clubs_revision(load, name)) is None:
            raise
        config = pinned
    training = Training.find(config.run_id, name)
    club = ClubFolder.at(training.folder) if training else None
    if training is None or club is None or not club.notice.founders:
        return _with_rule(config, FIRST_RULE)
    rule = first_settings(training).get(ADMISSION, FIRST_RULE)  # the charter has the present one
    config = _with_rule(config, rule)
    return _as_begun(lambda defaults: _with_rule(load(defaults), rule), config, training, club, named)


def _with_rule(config: RunConfig, admission: Admission) -> RunConfig:
    return replace(config, checkpoint=replace(config.checkpoint, admission=admission))


def _as_begun(
    load: Callable[[Mapping[str, Any]], RunConfig],
    config: RunConfig,
    training: Training,
    club: ClubFolder,
    named: Collection[str],
) -> RunConfig:
    """Return the config with the club's revision of the model, and with what was a default when the club began."""
    defaults = dict(DEFAULTS)
    settings = club.notice.settings
    if settings.get("model.pretrained") == config.model.pretrained and settings.get("model.revision"):
        defaults["model.revision"] = settings["model.revision"]  # the Hub may have another config.json by now
    defaults |= former_data_defaults(training.asked)
    if differences(defaults, config).keys() - named:
        config = load(defaults)
    known = {version.settings for version in club.notice.versions}
    # Any other value was named then, and is left out on purpose now. A network profile has chosen codecs,
    # and a lesson its adapter.
    first = {
        key: value
        for key, value in as_written(first_settings(training)).items()
        if key in named
        or key.startswith(("codec.", "model.lora_"))
        or (value == omitted().get(key) and key not in SOURCE)
    }
    other = differences(first, config)
    former = with_codec_name({key: value for key, value in other.items() if key not in named}, first)
    if not former or settings_hash(asked_settings(config)) in known:
        return config
    with contextlib.suppress(ValueError):  # then it is no repeated command
        repeated = load(defaults | verbatim(former))
        if settings_hash(asked_settings(repeated)) in known:
            return repeated
    return load(defaults | verbatim(without_outdated(former, other.keys() & named)))


def _with_a_clubs_revision(load: Callable[[Mapping[str, Any]], RunConfig], name: str) -> RunConfig | None:
    for club in ClubFolder.all():
        settings = club.notice.settings
        if settings.get("model.revision") and (club.folder / FILE).exists() and name in ("", club.folder.name):
            with contextlib.suppress(ValueError):
                config = load({**DEFAULTS, "model.revision": settings["model.revision"]})
                if (config.run_id, config.model.pretrained) == (club.notice.run_id, settings.get("model.pretrained")):
                    return config
    return None
