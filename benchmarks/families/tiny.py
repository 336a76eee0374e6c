"""Compares all architectures, and writes the manual's table of them."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from rich import get_console
from rich.progress import track

from benchmarks.families.equality import BOUNDS, Outcome, compare
from benchmarks.families.tiny_models import FAMILIES
from sharding.generic.library import quietly
from sharding.pretrained.families import CLASSES
from sharding.pretrained.transformers_version import installed_version

BEGIN = "<!-- scripts/bench families --only tiny --table benchmarks/studies/architectures.md -->"
END = "<!-- end of the table -->"


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return how many architectures are equal, refused and wrong, with the largest errors of the accepted ones."""
    outcomes = {}
    for family in track(options.family or FAMILIES, "Architectures"):
        with quietly():
            one = outcomes[family] = compare(family, folder / family.replace("/", "-"))
        errors = ", ".join(f"{name} {value:.1g}" for name, value in one.errors.items() if value)
        get_console().print(f"{family}: {_result(one)}; {one.refusal or errors}", markup=False, soft_wrap=True)
    if options.table:
        page = Path(options.table)
        table = "\n".join([BEGIN, *_table(outcomes), END])
        text, found = re.subn(f"(?s){BEGIN}.*{END}", lambda _: table, page.read_text() if page.exists() else "")
        page.write_text(text if found else f"{text}{table}\n")
    accepted = [one for one in outcomes.values() if not one.refusal]
    return {
        "families_equal": sum(one.is_equal for one in accepted),
        "families_refused": len(outcomes) - len(accepted),
        "families_silently_wrong": sum(not one.is_equal for one in accepted),
        **{name: max((one.errors[name] for one in accepted), default=0.0) for name in BOUNDS},
        "least_loss_error_without_learning": min((one.learned for one in accepted), default=0.0),
    }


def _result(outcome: Outcome) -> str:
    return "refused" if outcome.refusal else "equal" if outcome.is_equal else "DIFFERENT"


def _table(outcomes: Mapping[str, Outcome]) -> Iterator[str]:
    yield f"| model | `model_type` | beside transformers {installed_version()} | packing | drafts | notes |"
    yield "|---|---|---|---|---|---|"
    for family, one in outcomes.items():
        cells = ["", "", one.refusal.removesuffix(".")]
        if one.model is not None and (found := one.model.generic) is not None:
            notes = {
                "the built-in decoder computes it by default": family in CLASSES,
                "text part only": found.has_towers,
                f"{found.width // one.model.hidden_size} times the traffic": found.width > one.model.hidden_size,
                f"the first stage needs {found.id_layers} layers": found.id_layers > 1,
            }
            cells = ["yes" if can else "no" for can in (found.can_pack, found.can_roll_back)]
            cells.append("; ".join(note for note, applies in notes.items() if applies))
        title = FAMILIES.get(family, (family,))[0]
        yield f"| {title} | `{family.partition('/')[0]}` | {_result(one)} | {' | '.join(cells)} |"
