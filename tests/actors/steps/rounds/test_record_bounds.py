"""Voters accept the record of a commit exactly up to its bounds, so that a liar cannot make a decision too large."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from actors.steps.consensus.commit_record import StepProfile
from actors.steps.rounds.record_bounds import is_record
from tests.actors.steps.support.builders import commit_of, context_of, decision_of, voters

MEMBERS = voters(a=0, b=1)
"""A step has four microbatches."""
TEXT = "x" * 128


def accepted(**changes: Any) -> bool:
    """Whether a commit is accepted with other values in its record, or in the decision itself."""
    decision = commit_of(MEMBERS)
    assert decision.record is not None
    record = replace(decision.record, **{name: changes[name] for name in changes if hasattr(decision.record, name)})
    decision = replace(decision, **{name: changes[name] for name in changes if not hasattr(record, name)})
    return is_record(context_of(decision_of(MEMBERS)), decision, record)


def profile(**values: Any) -> dict[str, StepProfile]:
    return {"A": StepProfile(**values)}


@pytest.mark.parametrize(
    ("name", "within", "beyond"),
    [
        ("commit", 3, 4),
        ("slot", 5, 6),
        ("era", 0, 1),
        ("leader", "B", "C"),
        ("stages", {"B": 1}, {"B": 0}),
        ("sources", ["A", "B"], ["A", "B", "A"]),
        ("sources", ["B"], ["C"]),
        ("counted", {"A": [0, 1, 2, 3]}, {"A": [0, 1, 2, 3, 4]}),
        ("counted", {"B": []}, {"C": []}),
        ("hashes", {"A": TEXT}, {"A": TEXT + "x"}),
        ("hashes", {"B": ""}, {"C": ""}),
        ("holders", (TEXT,), (TEXT + "x",)),
        ("holders", ("a", "b"), ("a", "b", "a")),
        ("receipts", {"a": bytes(128)}, {"a": bytes(129)}),
        ("receipts", dict.fromkeys("ab", b""), dict.fromkeys("abc", b"")),
        ("boundary_bytes", {0: 1}, {0: 1, 1: 1}),
        ("averages", {0: "", 1: ""}, {0: "", 1: "", 2: ""}),
        ("throughput", {"A": 2.0**48}, {"A": 2.0**48 + 1}),
        ("throughput", {"B": 0.0}, {"C": 0.0}),
        ("tokens", 0, -1),
        ("max_attention_logit", 1e4, math.nan),
        ("seconds", 0.0, math.nan),
        ("work_seconds", 0.0, math.inf),
        ("profiles", {"B": StepProfile()}, {"C": StepProfile()}),
        ("profiles", profile(flops=1e30), profile(flops=1.1e30)),
        ("profiles", profile(peak_flops=1e30), profile(peak_flops=math.nan)),
        ("profiles", profile(arriving={TEXT: 1.0}), profile(arriving={TEXT + "x": 1.0})),
        ("profiles", profile(arriving={"B": 1.0}), profile(arriving={"B": -math.inf})),
        ("profiles", *(profile(arriving=dict.fromkeys(map(str, range(count)), 1.0)) for count in (64, 65))),
    ],
)
def test_each_value_has_its_bound(name: str, within: Any, beyond: Any) -> None:
    assert accepted(**{name: within})
    assert not accepted(**{name: beyond})
