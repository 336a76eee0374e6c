"""Formats numbers, durations and names for the terminal and the page: short, with units, and of bounded length."""

from __future__ import annotations

import math
import re
import time as clock
from collections.abc import Mapping, Sequence

BARS = "▁▂▃▄▅▆▇█"
"""Levels of a sparkline, lowest first."""


def finite(value: float | None) -> float | None:
    """The value, or None where it is missing, NaN or infinite."""
    return value if value is not None and math.isfinite(value) else None


def scaled(value: float, base: float, suffixes: Sequence[str]) -> str:
    """Three significant digits with the largest suffix that keeps the number at least 1."""
    if not math.isfinite(value):
        return "–"
    index = 0
    # From 999.5 on, a value would be rounded to 1000, so it gets the next suffix.
    while abs(value) >= base * 0.9995 and index < len(suffixes) - 1:
        value /= base
        index += 1
    magnitude = abs(value)
    whole = magnitude >= 100 or (index == 0 and value == int(value))
    if whole:
        digits = 0
    elif magnitude >= 10:
        digits = 1
    else:
        digits = 2
    return f"{value:.{digits}f}{suffixes[index]}"


def count(value: float | None) -> str:
    """1234567 -> `1.23M`."""
    return "–" if value is None else scaled(value, 1000, ("", "k", "M", "G", "T"))


def trimmed(written: str) -> str:
    """Drop the zeros that only fill up decimals, for ticks: `7.50k` -> `7.5k`, `10.0 MB` -> `10 MB`."""
    return re.sub(r"(\.\d*?)0+(?!\d)", lambda match: match[1].rstrip("."), written)


def size(value: float | None) -> str:
    """Bytes in decimal units, as links are sold: 1234567 -> `1.23 MB`."""
    return "–" if value is None else scaled(value, 1000, (" B", " kB", " MB", " GB", " TB", " PB"))


def flops(value: float | None) -> str:
    """Floating-point operations per second: 1234567890 -> `1.23 GFLOP/s`."""
    units = (" FLOP/s", " kFLOP/s", " MFLOP/s", " GFLOP/s", " TFLOP/s", " PFLOP/s")
    return "–" if value is None else scaled(value, 1000, units)


def duration(seconds: float | None) -> str:
    """3725 -> `1 h 02 min`; below a minute `12.3 s`; below a second `340 ms`."""
    if seconds is None or not math.isfinite(seconds):
        return "–"
    if seconds < 0.9995:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 59.95:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest:02d} s"
    hours, minutes = divmod(minutes, 60)
    if hours < 48:
        return f"{hours} h {minutes:02d} min"
    return f"{hours // 24} d {hours % 24:02d} h"


def loss(value: float | None) -> str:
    """Format a loss with four decimals, since runs are compared by it."""
    return "–" if value is None else f"{value:.4f}"


def share(value: float | None) -> str:
    """0.1234 -> `12.3 %`."""
    value = finite(value)
    return "–" if value is None else f"{value * 100:.1f} %"


def layers(first: int, last: int, embedding: bool, head: bool) -> str:
    """A stage's part of the model: `embedding + layers 0–3`. `last` is one past the last layer."""
    if last <= first:
        blocks = ""
    elif last == first + 1:
        blocks = f"layer {first}"
    else:
        blocks = f"layers {first}–{last - 1}"
    parts = ["embedding" if embedding else "", blocks, "head" if head else ""]
    return " + ".join(part for part in parts if part) or "nothing"


def shorten(text: str, width: int) -> str:
    """The text on one line, cut with an ellipsis to at most `width` characters."""
    line = " ".join("".join(c if c.isprintable() else " " for c in text).split())
    return line if len(line) <= width else line[: max(width - 1, 0)] + "…"


def sparkline(values: Sequence[float], width: int) -> str:
    """The values as a row of block characters, averaged into at most `width` cells; non-finite ones are left out."""
    numbers = [v for v in values if math.isfinite(v)]
    if not numbers or width < 1:
        return ""
    cells = [sum(part) / len(part) for part in split(numbers, width)]
    low = min(cells)
    span = max(cells) - min(cells)
    top = len(BARS) - 1
    return "".join(BARS[round((v - low) / span * top) if span > 0 else top // 2] for v in cells)


def split[T](values: Sequence[T], parts: int) -> list[Sequence[T]]:
    """Split values into at most `parts` consecutive runs of nearly equal length, none empty."""
    parts = min(parts, len(values))
    return [values[i * len(values) // parts : (i + 1) * len(values) // parts] for i in range(parts)]


def margins(figures: Mapping[str, float], before: str = "") -> str:
    """Return the margin and the accuracy of a preference-tuning run after `before`, or nothing without them."""
    return f"{before}margin {figures['margin']:.3f}, accuracy {figures['accuracy']:.0%}" if figures else ""


def loss_unit(config: dict[str, object]) -> str:
    """`nats/byte` for the byte tokenizer, whose tokens are bytes; `nats/token` for every other.

    The loss of a preference-tuning run is that of a pair.
    """
    if isinstance(train := config.get("train"), dict) and train.get("objective") == "dpo":
        return "nats/pair"
    data = config.get("data")
    # Shards and token ids bring their own tokenizer, which only the hash shows.
    tokenizer = (data.get("tokenizer_hash") or data.get("tokenizer", "")) if isinstance(data, dict) else ""
    return "nats/byte" if tokenizer == "bytes" else "nats/token"


def moment(unix: float) -> str:
    """A time of day in UTC; seconds since the start for clocks that did not begin in 1970, as simulated ones."""
    if unix < 1e8:
        return f"+{unix:.1f} s"
    return clock.strftime("%H:%M:%S", clock.gmtime(unix))
