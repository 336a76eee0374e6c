"""Decides `data.left_out`: the sources whose documents are removed from the training data.

They are `data.validation` and the files of `telemetry.eval_tasks`. Removing documents changes the tokens, and a run
that has begun must keep its tokens. So if the wanted list does not give that run's fingerprint, its earlier list and
the empty one are tried.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml

from orchestrator.config.run_config import RunConfig
from orchestrator.data.fingerprint import has_same_corpora, has_same_documents, has_same_tokens
from orchestrator.data.samples.description import DataDescription
from orchestrator.data.samples.source import describe
from orchestrator.run.checkpoints.resumed_data import earlier_data
from orchestrator.run.preparation.data_sizes import with_data_sizes, with_num_ids
from orchestrator.telemetry.config import is_task_name


def with_left_out(config: RunConfig, fingerprint: str = "", on_build: Callable[[], None] = lambda: None) -> RunConfig:
    """Return the config with `data.left_out`.

    A run that has begun keeps its tokens, since its position counts them. `fingerprint` is that of such a run's data;
    by default, that of the checkpoint which the config resumes.
    """
    data = config.data
    if not config.site.trains or not data.is_here:
        return config
    saved, earlier = earlier_data(config)
    fingerprint = fingerprint or saved
    wanted = [*data.left_out, *filter(None, [data.validation]), *_evaluated(config)]

    def leaving(names: list[str]) -> RunConfig:
        return replace(config, data=replace(data, left_out=list(dict.fromkeys(names))))

    if fingerprint and (wanted or earlier) and not _has_tokens(leaving(wanted), fingerprint, on_build):
        fallbacks: list[list[str]] = [[*wanted, *earlier], earlier, []] if earlier else [[]]
        for names in fallbacks:
            if _has_tokens(leaving(names), fingerprint, on_build):
                return leaving(names)
    return leaving(wanted)


def has_its_fingerprint(config: RunConfig, on_build: Callable[[], None]) -> bool:
    """Whether the data can be read so that they have `data.fingerprint`."""
    description = _found(config, config.data.fingerprint, on_build)
    return description is not None and description.fingerprint == config.data.fingerprint


def has_documents_of(config: RunConfig, fingerprint: str, on_build: Callable[[], None]) -> bool:
    """Whether the data have the documents of the run with this fingerprint, if they leave out what that run has."""
    description = _found(with_left_out(config, fingerprint, on_build), fingerprint, on_build)
    return description is not None and has_same_documents(description.fingerprint, fingerprint)


def _has_tokens(config: RunConfig, fingerprint: str, on_build: Callable[[], None]) -> bool:
    """Whether the data, read with this config, have the tokens of the run with this fingerprint."""
    if (description := _found(config, fingerprint, on_build)) is None:
        return False
    is_same = has_same_corpora if description.has_given_ids else has_same_tokens  # see `has_other_ids`
    return is_same(description.fingerprint, fingerprint)


def _found(config: RunConfig, fingerprint: str, on_build: Callable[[], None]) -> DataDescription | None:
    """Open the data as the run with this fingerprint would, and describe them; None if that fails."""
    with contextlib.suppress(ValueError):  # opening the data says what is wrong with them
        sized = with_data_sizes(config, on_build)
        return describe(replace(with_num_ids(sized), fingerprint=fingerprint), sized.train, on_build)
    return None


def _evaluated(config: RunConfig) -> Iterator[str]:
    """Yield the data files of `telemetry.eval_tasks`, and those on which its YAML files of lm-eval's tasks score."""
    for entry in config.telemetry.eval_tasks:
        if entry.endswith((".yaml", ".yml")):
            with contextlib.suppress(OSError, yaml.YAMLError, LookupError, TypeError):  # it names no files
                yield from _scored_files(yaml.load(Path(entry).read_bytes(), yaml.BaseLoader))
        elif not is_task_name(entry):
            yield entry


def _scored_files(task: dict[str, Any]) -> list[str]:
    files = task["dataset_kwargs"]["data_files"]
    if isinstance(files, dict):
        files = files[task.get("test_split") or task["validation_split"]]
    names = [files] if isinstance(files, str) else files
    return [name if "://" in name else str(Path(name).expanduser().absolute()) for name in names]
