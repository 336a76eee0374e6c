"""Reads a member's file with the club's tokenizer, and shows what the model would get of it."""

from __future__ import annotations

import contextlib
import json
from dataclasses import replace
from pathlib import Path

from rich.console import Console

from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.pairs import PAIR_FIELD
from orchestrator.data.samples.source import OpenTokens
from orchestrator.export.sample_display import show_samples
from orchestrator.hosting.contributions import MAX_BYTES, Contribution, Contributions, State
from orchestrator.hosting.feedback import Feedback
from orchestrator.hosting.member import printable
from orchestrator.hosting.membership import Membership
from orchestrator.run.data_summary import file_lines
from orchestrator.saved.saved_tokenizer import stored_tokenizer
from orchestrator.telemetry.format.text import size
from sharding.train_config import TrainConfig

MAX_FIRST_ROW = 1 << 20
CHAT_TOKENS = 4096
"""A file is checked with rows of this length, since a later version may have longer ones than the last."""


def check_file(club: Membership, path: Path, field: str, samples: int, console: Console) -> str:
    """Print what `tessera data` would, and return the field that the file is read with. Raises ValueError, OSError."""
    if not path.is_file():
        raise ConfigError(f"{path} is no file. Name one file of text, JSON, CSV or Parquet, which may be compressed.")
    if (length := path.stat().st_size) > MAX_BYTES:
        raise ConfigError(f"{path} has {size(length)}, and a file may have {size(MAX_BYTES)}. Compress or divide it.")
    field = PAIR_FIELD if _begins_with_pair(path) else field
    _show(club, path, path.name, field, samples, console)
    return field


def offer_file(club: Membership, path: Path, field: str, samples: int, console: Console) -> Contribution:
    """Check a file and offer it. The host's own needs no verdict. Raises ValueError, OSError."""
    known = Contributions(club)
    one = known.offer(path, check_file(club, path, field, samples, console))
    if known.is_host:
        known.decide(one, is_accepted=True)
    Feedback(club.folder).mark_sent(path, one.code)
    return one


def show_contribution(
    club: Membership, known: Contributions, one: Contribution, samples: int, console: Console
) -> None:
    """Print a summary and samples of a file that has arrived. Raises ValueError, OSError."""
    if one.state is State.WITHDRAWN:
        raise ConfigError(f"{one.person} has withdrawn {one.file}.")
    if (path := known.path(one)) is None and one.state is not State.DECLINED:
        raise ConfigError(f"Only {known.arrived(one):.0%} of {one.file} is here. It comes while both machines are on.")
    if path is not None:  # a declined one was deleted, and is fetched again
        _show(club, path, one.file, one.field, samples, console)


def _begins_with_pair(path: Path) -> bool:
    with path.open("rb") as file, contextlib.suppress(ValueError, RecursionError):
        row = json.loads(file.readline(MAX_FIRST_ROW))
        return isinstance(row, dict) and {"chosen", "rejected"} <= row.keys()
    return False


def _show(club: Membership, path: Path, name: str, field: str, samples: int, console: Console) -> None:
    settings = club.notice.settings
    hashed = club.notice.data.tokenizer_hash
    train = TrainConfig(seq_len=settings.get("train.seq_len", TrainConfig.seq_len), validate_every=0)
    train = replace(train, objective="dpo") if field == PAIR_FIELD else train
    data = DataConfig(str(path), field, stored_tokenizer(club.url, hashed), holdout=0.0, tokenizer_hash=hashed)
    if OpenTokens(data, train).corpora(lambda: None)[0].index is not None:
        train = replace(train, seq_len=max(train.seq_len, CHAT_TOKENS))
    tokens = OpenTokens(data, train)()
    found = tokens.description
    for line in file_lines(found, replace(RunConfig(), data=data, train=train), name):
        console.print(printable(line), markup=False, highlight=False, emoji=False, soft_wrap=True)
    show_samples(tokens, min(samples * (1 + found.has_pairs), found.train_windows), console)
