"""The step driver carries out the effects of one event before it handles the next one."""

from __future__ import annotations

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from actors.interface.clock import SYSTEM_CLOCK
from actors.participant.step_driver import StepDriver
from actors.steps.shared import effects, events

LOST = events.ShardsLost("killed")


@dataclass
class Parts:
    """The protocol, executor and storage around a driver. They record what happens."""

    done: list[Any] = field(default_factory=list)
    started: bool = False
    finished: bool = False
    is_leader: bool = False
    step: int = 0
    context: Any = field(default_factory=lambda: SimpleNamespace(plan=SimpleNamespace(workers=())))
    forwarder: Any = field(default_factory=SimpleNamespace)
    broken: bool = False
    faulty: bool = False
    reported: list[tuple[events.Event, str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        part: Any = self
        self.driver = StepDriver(part, part, part, SYSTEM_CLOCK, None, self.report)

    def report(self, event: events.Event, error: Exception) -> None:
        self.reported.append((event, str(error)))

    def handle(self, now: float, event: events.Event) -> list[effects.Effect]:
        """Restart the shards at a tick, and send a message after every event."""
        self.done.append(event)
        if self.faulty:
            raise KeyError("a fault of the protocol")
        restart = [effects.RestartShards("slow")] if isinstance(event, events.Tick) else []
        return [*restart, effects.Send("bob", event)]

    def execute(self, effect: effects.Effect) -> None:
        """Report lost shards at once, as `ShardSupervisor.restart` does."""
        if isinstance(effect, effects.RestartShards):
            self.driver.handle(LOST)
            if self.broken:
                raise ValueError("broken")
        else:
            self.done.append(effect)


def test_an_event_during_an_effect_waits_until_all_effects_are_carried_out() -> None:
    parts, tick = Parts(), events.Tick()
    parts.driver.handle(tick)
    assert parts.done == [tick, effects.Send("bob", tick), LOST, effects.Send("bob", LOST)]


def test_an_event_that_waits_is_handled_although_an_effect_fails() -> None:
    parts, tick, stop = Parts(broken=True), events.Tick(), events.StopRequested("enough")
    with pytest.raises(ValueError, match="broken"):
        parts.driver.handle(tick)
    parts.driver.handle(stop)
    assert parts.done == [tick, LOST, effects.Send("bob", LOST), stop, effects.Send("bob", stop)]
    assert parts.reported == [(tick, "broken")]


def test_a_protocol_that_has_failed_within_an_event_gets_no_further_ones() -> None:
    parts, message = Parts(faulty=True), events.Received("eve", "nonsense", ())
    with pytest.raises(KeyError):
        parts.driver.handle(message)
    parts.driver.handle(events.Tick())
    assert parts.done == [message], "its state may be half changed"
    assert [event for event, _ in parts.reported] == [message]
