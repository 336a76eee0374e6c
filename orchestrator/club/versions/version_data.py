"""The data of a club's versions on the host's machine: a copy of the tokens of each, and one validation set for all.

training.data/validation.json    the set on which the first version has validated
training.data/v2/                the `data.kept_tokens` of version 2, and its `data` section as settings.json
training.data/learned/           see `learned_rows.py`
"""

from __future__ import annotations

import contextlib
import re
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import TypeAdapter

from actors.interface.token_source import Int32
from actors.participant.storage.state_dir import TRAINING_DATA
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.formats.versions import Version
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import NO_CORPUS, DataConfig
from orchestrator.data.digest import digest
from orchestrator.data.samples.corpus_tokens import CorpusTokens, MixedTokens
from orchestrator.data.samples.source import OpenTokens, describe
from orchestrator.data.stored.kept_tokens import ValidationSet, keep_ids
from orchestrator.data.tokens.tokenised import Tokenised
from orchestrator.run.preparation.left_out import with_left_out
from sharding.columns import Column, columns_of, places

DATA = TRAINING_DATA
SETTINGS = "settings.json"
VERSION_FOLDER = re.compile(r"v\d+")
_SECTION = TypeAdapter(DataConfig)


def data_name(data: DataConfig) -> str:
    """Return the sources as the members may see them, without the folders of this machine."""
    return ", ".join(one.source.rstrip("/").rpartition("/")[2] for one, _ in data.sources())[:200]


def text_hash(config: RunConfig) -> str:
    """Return `Version.text` of a command's data, or an empty text if they cannot be read."""
    data = config.data
    try:
        corpora = OpenTokens(data, config.train).corpora(lambda: None)
    except ValueError:  # the start of a training says why
        return ""
    options = [data.holdout, data.packing, *(weight for _, weight in data.sources())]
    if not data.shuffle:  # stored versions have the hash of the options above
        options.append(data.shuffle)
    return digest(*(one.record.fingerprint for one in corpora), repr(options))[:16]


def empty_data_folder(folder: Path, number: int) -> Path:
    """Return the folder for the tokens of a version that begins. Raises OSError."""
    path = folder / DATA / f"v{number}"
    shutil.rmtree(path, ignore_errors=True)  # an attempt that has never begun may have left it
    path.mkdir(parents=True, mode=0o700)
    return path


@contextlib.contextmanager
def scratch_folder(folder: Path, number: int) -> Iterator[Path]:
    """Yield a stand-in for the host's folder, in which version `number` can be prepared on trial. Raises OSError.

    A command that is still gathering for that version needs its own tokens in the real folder.
    """
    with tempfile.TemporaryDirectory() as temporary:
        (data := Path(temporary, folder.name, DATA)).mkdir(parents=True)
        for path in (folder / DATA).glob("*"):
            if not VERSION_FOLDER.fullmatch(path.name):
                (shutil.copytree if path.is_dir() else shutil.copy)(path, data / path.name)
            elif path.name != f"v{number}":  # it is only read, and may be large
                (data / path.name).symlink_to(path.absolute())
        yield data.parent


def with_club_validation(config: RunConfig, folder: Path, kept: Path) -> RunConfig:
    """Return the config that validates on the club's set, unless it has its own or the club has none.

    Args:
        config: of a later version.
        folder: the host's.
        kept: the version's folder for its tokens.
    """
    rows = ValidationSet.load(folder / DATA)
    train = config.train
    if rows is None or config.data.validation or train.has_pairs or train.teaches or not train.validate_every:
        return config
    rows.save(kept)
    return replace(config, data=replace(config.data, kept_tokens=str(kept)))


def keep_data(config: RunConfig, folder: Path, kept: Path) -> RunConfig:
    """Copy the tokens of a resolved config into `kept`, and return the config that reads them there.

    Raises OSError, DataError.
    """
    data = config.data
    for source, corpus in zip(data.all_sources(), OpenTokens(data, config.train).corpora(lambda: None), strict=True):
        if isinstance(corpus, Tokenised):
            keep_ids(corpus, source, kept)
    data = replace(data, kept_tokens=str(kept))
    with atomic_write(kept / SETTINGS) as file:
        file.write(_SECTION.dump_json(data, indent=1))
    return replace(config, data=data)


def validation_of(config: RunConfig) -> ValidationSet | None:
    """Return the samples on which a resolved config validates; None if it does not. Raises DataError."""
    train = config.train
    if not train.validate_every:
        return None
    tokens = OpenTokens(config.data, train)()
    samples = np.concatenate([tokens.validation(index) for index in range(train.validation_microbatches)])
    lengths = {
        number: int(counted[-1]) + 1
        for number, sample in enumerate(samples)
        if len(counted := np.flatnonzero(sample >= 0))
    }
    rows = [samples[number, :length].tolist() for number, length in lengths.items()]
    values = []
    if columns := columns_of(train):
        beside = np.concatenate([tokens.validation_columns(index) for index in range(train.validation_microbatches)])
        values = [_listed(beside[number, :length], columns) for number, length in lengths.items()]
    parts: list[CorpusTokens] = tokens.sources if isinstance(tokens, MixedTokens) else [tokens]
    held_out = [(one.length, one.beginning, one.hash) for part in parts for one in part.held_out()]
    return ValidationSet(rows, held_out, values)


def _listed(packed_LW: Int32, columns: Sequence[Column]) -> dict[str, list[Any]]:
    """Return what each column has for each token of a row."""
    return {
        column.name: packed_LW[:, place if column.width else place.start].view(column.dtype).tolist()
        for column, place in places(columns)
    }


def name_validation(config: RunConfig, folder: Path, number: int) -> str:
    """Return `Version.validation` of a version that begins. The first set of next tokens becomes the club's."""
    if (found := validation_of(config)) is None:
        return ""
    if config.train.has_pairs or config.train.teaches:
        return f"{'pairs' if config.train.has_pairs else 'lesson'}-{found.name}"
    if number == 1 or ValidationSet.load(folder / DATA) is None:
        found.save(folder / DATA)
    return found.name


def kept_settings(folder: Path, number: int) -> DataConfig | None:
    """Return the settings that read the kept tokens of a version; None if they are gone or damaged."""
    kept = folder / DATA / f"v{number}"
    try:
        stored = _SECTION.validate_json((kept / SETTINGS).read_bytes())
    except OSError, ValueError:
        return None
    return replace(stored, kept_tokens=str(kept))  # the folder may be on another machine by now


def with_version_data(config: RunConfig, folder: Path, version: Version, own: DataConfig) -> RunConfig:
    """Return the config of a training under way with the data that it has begun with. Raises ConfigError, OSError.

    Args:
        config: with all that the notice decides, and so with the run's fingerprint.
        folder: the host's.
        version: that is being trained.
        own: the `data` section of the command. It is used if the folder lacks the tokens, as an old backup does.
    """
    kept = folder / DATA / f"v{version.number}"
    if (stored := kept_settings(folder, version.number)) is not None:
        found = replace(config, data=replace(stored, cache=own.cache))
        if _has_run_data(found, config.data.fingerprint):
            return found
    config = with_left_out(config, config.data.fingerprint)
    if _has_run_data(config, config.data.fingerprint):
        found = keep_data(config, folder, empty_data_folder(folder, version.number))
        name_validation(found, folder, version.number)
        return found
    found = with_club_validation(config, folder, empty_data_folder(folder, version.number))
    if _has_run_data(found, config.data.fingerprint):
        return keep_data(found, folder, kept)
    if version.tokens is not None:  # the members have them
        return replace(
            config, data=replace(config.data, source=NO_CORPUS, mix=[], validation="", ordinary=[], replay="")
        )
    named = f" ({version.data})" if version.data else ""
    raise ConfigError(
        f"Version {version.number} has begun with other data{named} than {own.named} has now, and this machine has no "
        "copy of them: put them back until its training ends. The next version can take the new ones."
    )


def _has_run_data(config: RunConfig, fingerprint: str) -> bool:
    for packing in dict.fromkeys((config.data.packing, False)):  # the start drops it for some models
        with contextlib.suppress(ValueError):
            if describe(replace(config.data, packing=packing), config.train).fingerprint == fingerprint:
                return True
    return False


def drop_old_data(folder: Path, number: int) -> None:
    """Delete the tokens of the versions before this one. Their trainings have ended, and their sources remain."""
    for path in (folder / DATA).glob("v*"):
        if path.name[1:].isdecimal() and int(path.name[1:]) < number:
            shutil.rmtree(path, ignore_errors=True)
