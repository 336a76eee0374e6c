"""While participants start, the user reads who is awaited."""

from __future__ import annotations

import types
from collections.abc import Callable

import pytest

from actors.interface.errors import CannotStartError
from orchestrator.run.participants import launcher as module
from orchestrator.run.participants.launcher import answers

Fake = Callable[[dict[str, float]], list[str]]


@pytest.fixture
def ask(monkeypatch: pytest.MonkeyPatch) -> Fake:
    """Ask participants, of whom each answers after some seconds; return the phases that are shown."""
    now = 0.0

    def run(delays: dict[str, float]) -> list[str]:
        def wait(calls: list[str], *, num_returns: int, timeout: float) -> tuple[list[str], list[str]]:
            nonlocal now
            now += min(timeout, max(0.0, max(delays.values()) - now))
            return [call for call in calls if delays[call] <= now], [call for call in calls if delays[call] > now]

        def get(calls: list[str]) -> list[str]:
            if "broken" in calls:
                raise OSError("port 7000 is taken")
            return [call.upper() for call in calls]

        monkeypatch.setattr(module, "ray", types.SimpleNamespace(wait=wait, get=get))
        monkeypatch.setattr(module, "time", types.SimpleNamespace(monotonic=lambda: now))
        phases: list[str] = []
        assert answers(list(delays), list(delays), "starting", phases.append) == [name.upper() for name in delays]
        return phases

    return run


def test_the_user_reads_who_is_awaited(ask: Fake) -> None:
    assert ask({"ann": 1, "ben": 3, "cleo": 5}) == [
        "starting", "starting: waiting for ben and cleo", "starting: waiting for cleo"
    ]  # fmt: skip


def test_an_error_does_not_wait_for_the_others(ask: Fake) -> None:
    with pytest.raises(OSError, match="port 7000"):
        ask({"ann": 1e9, "broken": 1})


def test_who_does_not_answer_is_named(ask: Fake) -> None:
    with pytest.raises(CannotStartError, match=r"^No answer from ben within 180 s while starting"):
        ask({"ann": 1, "ben": 1e9})
