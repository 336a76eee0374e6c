"""An order of the owner is repeated until it is decided, but not for ever."""

from itertools import count
from types import SimpleNamespace

import pytest

from orchestrator.run.control import run_connection


@pytest.mark.parametrize(("needed", "is_decided", "sends"), [(0, True, 0), (2, True, 2), (9, False, 3)])
def test_an_order_is_repeated_until_the_decision_or_the_deadline(monkeypatch, needed, is_decided, sends):
    clock, sent = count(0, run_connection.CONFIRM_S / 3), []
    monkeypatch.setattr(run_connection, "time", SimpleNamespace(monotonic=lambda: next(clock), sleep=lambda _: None))
    connection = SimpleNamespace(status=lambda: SimpleNamespace(observer="a"), actors=lambda: {"a": "actor"})
    assert run_connection.give_order(connection, sent.append, lambda _: len(sent) >= needed) == is_decided
    assert sent == ["actor"] * sends
