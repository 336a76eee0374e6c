"""The flags that several commands share, and the functions that parse and apply their values.

A *part* is custom code of the user's, such as a block or a codec, which a trained model may name.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import re
from collections.abc import Callable
from typing import TYPE_CHECKING

from orchestrator.cli.completion import complete_assignment, complete_with

if TYPE_CHECKING:
    from orchestrator.config.run_config import RunConfig

OWNER_HELP = "folder with the owner's key (default: where the run created it)"
RUN_HELP = "run id (default: the newest run)"
LAN_HELP = "in a club: open your page and your API to the other devices at home, which need a key"
ADDRESS_HELP = "address of the run's Ray cluster (default: found by the run id)"


class _OneOrMore(argparse.Action):
    """Stores a text, or a list of them if the option is repeated."""

    def __call__(self, parser: object, options: argparse.Namespace, value: object, name: object = None) -> None:
        before = getattr(options, self.dest)
        earlier = [before] if isinstance(before, str) else before
        setattr(options, self.dest, [*earlier, value] if earlier else value)


def add_config_arguments(command: argparse.ArgumentParser) -> None:
    """Add `--config`, `--dry-run` and the settings, which the options have as `set`."""
    command.add_argument(
        "--config",
        action=_OneOrMore,
        metavar="FILE",
        help="YAML file with settings; a further one overrides it. `tessera init` writes some",
    )
    command.add_argument("--dry-run", action="store_true", help="print the resolved settings and exit")
    settings = command.add_argument(
        "set",
        nargs="*",
        metavar="section.key=value",
        help="settings that override the file; `tessera config` explains them",
    )
    complete_with(settings, complete_assignment)


def read_config(command: str, options: argparse.Namespace, follows: str = "") -> RunConfig:
    """Return the config that the flags of `add_config_arguments` name. See `load_for`. Raises ConfigError."""
    from orchestrator.run.preparation.continued_config import load_for

    return load_for(command, options.config, options.set, offline=options.dry_run, follows=follows)


def add_verbose(command: argparse.ArgumentParser) -> None:
    """Add `--verbose` to a command that starts participants."""
    command.add_argument("--verbose", action="store_true", help="print every event as each participant reports it")


def with_verbose(config: RunConfig, options: argparse.Namespace) -> RunConfig:
    """Return the config as `--verbose` changes it."""
    if not options.verbose:
        return config
    return dataclasses.replace(config, telemetry=dataclasses.replace(config.telemetry, verbose=True))


def add_checkpoint_choice(command: argparse.ArgumentParser, more: str = "", *, optional: bool = False) -> None:
    """Add CHECKPOINTS, `--commit` and `--base`. `more` continues the help of the first."""
    command.add_argument(
        "checkpoints",
        nargs="?" if optional else None,
        metavar="CHECKPOINTS",
        help=f"their folder or URL, one of them, or a run's output folder{more}",
    )
    command.add_argument(
        "--commit",
        "--step",
        type=int,
        metavar="N",
        help="the checkpoint of this step (default: the best one, or else the newest)",
    )
    command.add_argument(
        "--base", default="", metavar="MODEL", help="where model.pretrained is now: a folder, or a name on the Hub"
    )
    add_part_flags(command)


def add_part_flags(command: argparse.ArgumentParser) -> None:
    """Add the flags about the custom code of a trained model, which `part_permissions` applies."""
    command.add_argument(
        "--allow-part",
        dest="allowed_parts",
        action="append",
        default=[],
        metavar="NAME",
        help="run this block or codec of the working folder, which only the model names",
    )
    command.add_argument(
        "--allow-changed-part", action="store_true", help="use a block or codec that was edited after the training"
    )


def part_permissions(options: argparse.Namespace) -> contextlib.AbstractContextManager[None]:
    """Return a context manager inside which the flags of `add_part_flags` apply, if the command has them."""
    if "allowed_parts" not in options:
        return contextlib.nullcontext()
    from orchestrator.artifacts.export.trained_parts import accepting_changed_parts
    from orchestrator.config.named_parts import allow_named

    allow_named(options.allowed_parts)
    return accepting_changed_parts(options.allow_changed_part)


def above_zero(kind: Callable[[str], float]) -> Callable[[str], float]:
    """Return an argparse `type` that converts with `kind`, such as `int`, and accepts only positive numbers."""

    def number(text: str) -> float:
        if not 0 < (value := kind(text)) < 1e15:
            raise argparse.ArgumentTypeError(f"{text} must be above 0 and below 1e15")
        return value

    return number


def mbit(text: str) -> str:
    """Convert a rate such as 10mbit, 10Mbps or 1 Gbit/s to Mbit/s. Any other text, MB/s too, is refused later."""
    rate = re.fullmatch(r"\s*(\d+(?:\.\d+)?)\s*([kmgKMG])(?:(?i:bits?(?:/s)?)|b(?:ps|/s))\s*", text)
    if not rate:
        return text
    exponent = "kmg".index(rate[2].lower()) - 1  # -1 for kbit, 0 for Mbit, 1 for Gbit
    return f"{float(rate[1]) * 1000.0**exponent:g}"
