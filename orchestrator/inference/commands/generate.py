"""The flags of `tessera generate` that say how tokens are chosen. They are made from the options of the API."""

from __future__ import annotations

import argparse
from typing import Any

from sharding.sampling_options import LocalOptions, Meaning, declared


def add_sampling_flags(command: argparse.ArgumentParser) -> None:
    """Add a flag for each option."""
    defaults = LocalOptions()
    for name, notes in declared().items():
        flag = f"--{name.replace('_', '-')}"
        text = next(one.text for one in notes if isinstance(one, Meaning))
        default = getattr(defaults, name)
        if isinstance(default, dict):
            command.add_argument(flag, type=_bias, action="append", default=[], metavar="ID=X", help=text)
            continue
        text += "" if default is None else f" (default: {default:g})"
        kind, shown = (float, "X") if isinstance(default, float) else (int, "N")
        command.add_argument(flag, type=kind, default=default, metavar=shown, help=text)


def given_sampling(options: argparse.Namespace) -> dict[str, Any]:
    """Return the values of these flags. Raises ValueError for one that is out of range."""
    given = {name: getattr(options, name) for name in declared() if hasattr(options, name)}
    given["logit_bias"] = dict(given.get("logit_bias", ()))
    return dict(vars(LocalOptions(**given)))


def _bias(text: str) -> tuple[str, float]:
    token, _, bias = text.partition("=")
    try:
        return token, float(bias)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} must be a token id and a number, such as 198=-5") from None
