"""Finds the values of transformers' config that make a model's training random. Does not import torch."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

_RATE = re.compile(r"(?!summary_|classifier_)(.*(drop|jitter|noise).*)")
"""The names of rates of dropout, layer drop and noise. Those of heads for classification do not concern a decoder."""
_OTHER_PARTS = re.compile(r".*(vision|visual|audio|image|video|speech).*")


def dropout_rates(config: Mapping[str, Any]) -> dict[str, float]:
    """Return the rates above 0 that concern the text, by their names."""
    rates: dict[str, float] = {}
    for name, value in config.items():
        if _OTHER_PARTS.fullmatch(name):
            continue
        if isinstance(value, Mapping):
            rates |= dropout_rates({str(key): inner for key, inner in value.items()})
        elif _RATE.fullmatch(name) and type(value) in (int, float) and value > 0:
            rates[name] = float(value)
    return rates
