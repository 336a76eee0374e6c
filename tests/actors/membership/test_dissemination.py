"""To whom broadcasts go."""

import pytest

from actors.membership.state.events import Send, Tick, Update
from actors.membership.state.messages import Gossip
from tests.actors.membership.support.solo import Solo


@pytest.mark.parametrize(("links", "least", "most"), [(0, 0.0, 0.0), (2, 0.0, 0.1), (3, 0.33, 0.45), (9, 0.66, 0.8)])
def test_broadcasts_prefer_members_with_a_link_and_reach_the_others_too(links, least, most):
    solo = Solo(80, probe_interval_s=1e6, push_pull_s=1e6, min_transmits=150)
    linked, receivers = [solo.peer(number) for number in range(1, links + 1)], []
    solo.give(Update({"throughput": 1.0}))
    while len(receivers) < 140:
        solo.now = solo.core.next_deadline()
        sent = [one for one in solo.give(Tick(linked)) if isinstance(one, Send) and isinstance(one.message, Gossip)]
        receivers += [one.peer for one in sent]
    assert least <= sum(peer in linked for peer in receivers) / len(receivers) <= most
