"""`tessera contribute`: a member offers a file for the club's next versions, and the host decides on it."""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path

from rich.console import Console
from rich.table import Table
from rich.text import Text

from orchestrator.cli.data import show_samples
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.samples.source import OpenTokens
from orchestrator.hosting.contributions import MAX_BYTES, Contribution, Contributions, State
from orchestrator.hosting.member import printable
from orchestrator.hosting.membership import Membership, club_named
from orchestrator.run.data_summary import file_lines
from orchestrator.run.local.join_lock import running_join
from orchestrator.saved.saved_tokenizer import stored_tokenizer
from orchestrator.telemetry.format.text import size
from sharding.train_config import TrainConfig


def contribute_command(options: argparse.Namespace, console: Console) -> int:
    """Offer a file, decide on one, or list them all. Return the exit code. Raises ValueError, OSError."""
    club = club_named(options.club)
    known = Contributions(club)
    if options.file:
        _offer(club, known, Path(options.file).expanduser(), options, console)
    elif options.withdraw:
        one = known.named(options.withdraw)
        known.withdraw(one)
        _say(
            console, f"{one.file} stays out of all later versions. Those that have begun with it keep what they learn."
        )
    elif options.accept or options.decline:
        one = known.named(options.accept or options.decline)
        if options.accept and known.is_host:
            _show_arrived(club, known, one, options.samples, console)
        known.decide(one, is_accepted=bool(options.accept))
        verdict = "The next `tessera host --continue` learns" if options.accept else "No later version learns"
        _say(console, f"{verdict} {one.file} of {one.person}.")
    else:
        _list(club, known, options.samples, console)
        return 0
    if running_join(club.folder) is None:
        _say(console, "The others hear of it once your own command runs again.")
    return 0


def _say(console: Console, line: str) -> None:
    console.print(printable(line), markup=False, highlight=False, emoji=False, soft_wrap=True)


def _offer(club: Membership, known: Contributions, path: Path, options: argparse.Namespace, console: Console) -> None:
    if not path.is_file():
        raise ConfigError(f"{path} is no file. Name one file of text, JSON, CSV or Parquet, which may be compressed.")
    if (length := path.stat().st_size) > MAX_BYTES:
        raise ConfigError(f"{path} has {size(length)}, and a file may have {size(MAX_BYTES)}. Compress or divide it.")
    _show_file(club, path, path.name, options.field, options.samples, console)
    _say(console, f"\nEvery member of {club.notice.run_id} will be able to read this file, also those who join later.")
    _say(console, "The model may repeat parts of it to anybody who asks.")
    if options.dry_run:
        _say(console, "Nothing was sent.")
        return
    one = known.offer(path, options.field)
    if known.is_host:
        known.decide(one, is_accepted=True)
        _say(console, f"The next `tessera host --continue` learns it. Its code is {one.code}.")
    else:
        _say(console, f"It goes to {known.charter.host} while both your machines are on. Its code is {one.code}.")
    _say(console, f"`tessera contribute --withdraw {one.code}` takes it back.")


def _show_file(club: Membership, path: Path, name: str, field: str, samples: int, console: Console) -> None:
    """Read a file with the club's tokenizer, and print what `tessera data` would. Raises DataError."""
    settings = club.notice.settings
    train = TrainConfig(seq_len=settings.get("train.seq_len", TrainConfig.seq_len), validate_every=0)
    tokenizer = stored_tokenizer(club.url, club.notice.data.tokenizer_hash)
    data = DataConfig(str(path), field, tokenizer, holdout=0.0, tokenizer_hash=club.notice.data.tokenizer_hash)
    tokens = OpenTokens(data, train)()
    for line in file_lines(tokens.description, replace(RunConfig(), data=data, train=train), name):
        _say(console, line)
    show_samples(tokens, min(samples, tokens.description.train_windows), console)


def _show_arrived(club: Membership, known: Contributions, one: Contribution, samples: int, console: Console) -> None:
    if one.state is State.WITHDRAWN:
        raise ConfigError(f"{one.person} has withdrawn {one.file}.")
    if (path := known.path(one)) is None and one.state is not State.DECLINED:
        raise ConfigError(f"Only {known.arrived(one):.0%} of {one.file} is here. It comes while both machines are on.")
    if path is not None:  # a declined one was deleted, and is fetched again
        _show_file(club, path, one.file, one.field, samples, console)


def _list(club: Membership, known: Contributions, samples: int, console: Console) -> None:
    found = known.all()
    if not found:
        _say(console, f"Nobody has offered a file to {club.notice.run_id} yet. `tessera contribute FILE` does.")
        return
    for one in found if known.is_host else ():
        if one.state is State.WAITING:
            _say(console, f"{one.person} offers {one.file}, with the code {one.code}.")
            try:
                _show_arrived(club, known, one, samples, console)
            except ValueError as error:  # the other files are still to be shown
                _say(console, str(error))
            console.print()
    table = Table("code", "from", "file", "size", "state", "in versions", box=None, pad_edge=False)
    for one in found:
        learned = (version for version in club.notice.versions if any(x.code == one.code for x in version.sources))
        numbers = ", ".join(str(version.number) for version in learned)
        cells = one.code, one.person, one.file, size(one.bundle.size), one.state.value, numbers
        table.add_row(*(Text(printable(cell)) for cell in cells))
    console.print(table)
    if known.is_host and any(one.state is State.WAITING for one in found):
        _say(console, "Decide with `tessera contribute --accept CODE` or `--decline CODE`.")
