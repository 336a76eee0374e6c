"""Whose answers a guest waits for, and whose refusal it believes, when it asks all members at once."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from checkpoint.sealing.format.charter import Charter
from orchestrator.club.life.events import Answer
from orchestrator.club.network import asking
from orchestrator.config.run_config import ConfigError

FIRST = Charter("club", (), 1, "", "Olga", "Olga's")
IN_ORDER = SimpleNamespace(at_each=lambda addresses, call: map(call, addresses))


def heard(monkeypatch, addresses, charters, named, **options):
    """Olga is in the run that she has founded, Bo gathers people, and Cy refuses everybody."""

    def ask(greeter, address, *given):
        if address == "Cy":
            raise ConfigError("Cy refuses")
        if address == "Olga":
            return Answer(address, SimpleNamespace(founders=("Olga",), **named), b"", "a decision")
        return Answer(address, SimpleNamespace(founders=(), charters=(), charter=charters[-1].digest), b"", "")

    monkeypatch.setattr(asking, "_ask", ask)
    return [one.address for one in asking.ask_all(None, addresses, b"", charters, IN_ORDER, **options)]


@pytest.mark.parametrize("named", [{"charters": (FIRST,), "charter": ""}, {"charters": (), "charter": FIRST.digest}])
@pytest.mark.parametrize(("authority", "expected"), [("Olga's", ["Olga"]), ("Bo's", ["Olga", "Bo"])])
def test_only_the_answer_of_the_present_host_ends_the_wait(monkeypatch, named, authority, expected):
    charters = FIRST, replace(FIRST, number=1, authority=authority)
    assert heard(monkeypatch, ["Olga", "Bo", "Cy"], charters, named) == expected


def test_only_the_lobby_to_which_a_guest_applies_can_refuse_it(monkeypatch):
    assert heard(monkeypatch, ["Cy", "Bo"], [FIRST], {}, applies_at="Bo") == ["Bo"]
    with pytest.raises(ConfigError, match="Cy refuses"):
        heard(monkeypatch, ["Cy", "Bo"], [FIRST], {}, applies_at="Cy")
