"""Reads a member's file with the club's tokenizer, and shows what the model would get of it."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path

from rich.console import Console

from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.pairs import PAIR_FIELD
from orchestrator.data.samples.source import OpenTokens
from orchestrator.export.sample_display import show_samples
from orchestrator.hosting.folder.club_folder import ClubFolder
from orchestrator.hosting.folder.start import printable
from orchestrator.hosting.versions.contributions import MAX_BYTES, Contribution, Contributions, State
from orchestrator.hosting.versions.feedback import Feedback
from orchestrator.run.data_summary import file_lines
from orchestrator.saved.saved_tokenizer import stored_tokenizer
from orchestrator.telemetry.format.text import size
from sharding.train_config import TrainConfig

CHAT_TOKENS = 4096
"""A file is checked with rows of this length, since a later version may have longer ones than the last."""


def check_file(club: ClubFolder, path: Path, field: str, samples: int, console: Console) -> str:
    """Print what `tessera data` would, and return the field that the file is read with. Raises ValueError, OSError."""
    if not path.is_file():
        raise ConfigError(f"{path} is no file. Name one file of text, JSON, CSV or Parquet, which may be compressed.")
    if (length := path.stat().st_size) > MAX_BYTES:
        raise ConfigError(f"{path} has {size(length)}, and a file may have {size(MAX_BYTES)}. Compress or divide it.")
    field = PAIR_FIELD if _has_pairs(club, path) else field
    _show(club, path, path.name, field, samples, console)
    return field


def offer_file(club: ClubFolder, path: Path, field: str, samples: int, console: Console) -> Contribution:
    """Check a file and offer it. The host's own needs no verdict. Raises ValueError, OSError."""
    known = Contributions(club)
    one = known.offer(path, check_file(club, path, field, samples, console))
    if known.is_host:
        known.decide(one, is_accepted=True)
    Feedback(club.folder).mark_sent(path, one.code)
    return one


def show_contribution(
    club: ClubFolder, known: Contributions, one: Contribution, samples: int, console: Console
) -> None:
    """Print a summary and samples of a file that has arrived. Raises ValueError, OSError."""
    if one.state is State.WITHDRAWN:
        raise ConfigError(f"{one.person} has withdrawn {one.file}.")
    if (path := known.path(one)) is None and one.state is not State.DECLINED:
        raise ConfigError(f"Only {known.arrived(one):.0%} of {one.file} is here. It comes while both machines are on.")
    if path is not None:  # a declined one was deleted, and is fetched again
        _show(club, path, one.file, one.field, samples, console)


def _has_pairs(club: ClubFolder, path: Path) -> bool:
    with contextlib.suppress(ValueError):  # reading it as text then says what is wrong, if anything
        return bool(OpenTokens(*_settings(club, path, PAIR_FIELD))().description.train_windows)
    return False


def _settings(club: ClubFolder, path: Path, field: str) -> tuple[DataConfig, TrainConfig]:
    hashed = club.notice.data.tokenizer_hash
    train = TrainConfig(seq_len=club.notice.settings.get("train.seq_len", TrainConfig.seq_len), validate_every=0)
    if field == PAIR_FIELD:
        train = replace(train, objective="dpo", seq_len=max(train.seq_len, CHAT_TOKENS))
    return DataConfig(str(path), field, stored_tokenizer(club.url, hashed), holdout=0.0, tokenizer_hash=hashed), train


def _show(club: ClubFolder, path: Path, name: str, field: str, samples: int, console: Console) -> None:
    data, train = _settings(club, path, field)
    if OpenTokens(data, train).corpora(lambda: None)[0].index is not None:
        train = replace(train, seq_len=max(train.seq_len, CHAT_TOKENS))
    tokens = OpenTokens(data, train)()
    found = tokens.description
    for line in file_lines(found, replace(RunConfig(), data=data, train=train), name):
        console.print(printable(line), markup=False, highlight=False, emoji=False, soft_wrap=True)
    show_samples(tokens, min(samples * (1 + found.has_pairs), found.train_windows), console)
