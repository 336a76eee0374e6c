"""What a relay gives to others."""

from __future__ import annotations

import heapq
from collections import Counter

import pytest

from actors.nat.relay.forwarding import DAY_S, RelayBudget


def test_callers_share_the_rate_equally_however_many_connections_they_have() -> None:
    budget = RelayBudget(bytes_per_s=1000)
    for caller in ("ann", "ann", "ann", "bob"):
        budget.open(caller)
    assert budget.spend("ann", 500, 0.0) == 1.0
    assert budget.spend("bob", 500, 0.0) == 1.0
    assert budget.spend("ann", 500, 0.5) == 1.5, "a second connection waits for the first one"
    budget.close("bob")
    assert budget.spend("ann", 500, 2.0) == 0.5
    assert (budget.connections("ann"), budget.connections("bob"), budget.total) == (3, 0, 3)


def test_time_without_traffic_is_not_saved_for_later() -> None:
    budget = RelayBudget(bytes_per_s=1000)
    budget.open("ann")
    budget.spend("ann", 100, 0.0)
    assert budget.spend("ann", 1000, 50.0) == 1.0


def test_a_relay_stops_when_the_volume_of_the_day_is_spent() -> None:
    budget = RelayBudget(bytes_per_day=1000)
    budget.open("ann")
    budget.spend("ann", 999, 10.0)
    assert not budget.is_spent(10.0)
    budget.spend("ann", 1, 11.0)
    assert budget.is_spent(DAY_S - 1)
    assert not budget.is_spent(DAY_S)


def test_a_rate_or_a_volume_of_zero_relays_nothing() -> None:
    assert RelayBudget(bytes_per_s=0).is_spent(0.0)
    assert RelayBudget(bytes_per_day=0).is_spent(DAY_S)


def sent_in_a_minute(connections: dict[str, int], idle: int) -> Counter[str]:
    """Return the bytes of callers whose connections always have more, beside callers that send nothing."""
    budget = RelayBudget(bytes_per_s=10_000)
    due = [(0.0, caller) for caller, count in connections.items() for _ in range(count)]
    for caller in [caller for _, caller in due] + list(map(str, range(idle))):
        budget.open(caller)
    sent: Counter[str] = Counter()
    while due[0][0] < 60:
        now, caller = heapq.heappop(due)
        sent[caller] += 100
        heapq.heappush(due, (now + budget.spend(caller, 100, now, borrows=True), caller))
    return sent


@pytest.mark.parametrize("idle", [0, 1, 6])
@pytest.mark.parametrize(
    "connections", [{"ann": 1}, {"ann": 16}, {"ann": 16, "bob": 1}, {"ann": 3, "bob": 3, "eve": 9}]
)
def test_callers_use_what_others_leave_but_never_more_than_the_rate_or_anothers_share(connections, idle) -> None:
    sent = sent_in_a_minute(connections, idle)
    assert sent.total() == pytest.approx(600_000, rel=0.01)
    assert min(sent.values()) >= 0.99 * 600_000 / (len(connections) + idle)
