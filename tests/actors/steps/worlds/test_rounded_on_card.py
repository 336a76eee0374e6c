"""Replicas send the chunks that their cards have rounded, and the run has the bits of one in which the hosts round."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from actors.rounding import rounded_format
from actors.steps.averaging.messages import AllReducePhase
from actors.steps.shared.effects import Send
from sharding.config import AveragingConfig
from tests.actors.steps.worlds.test_flowing_rounds import INTERVAL, Homes
from tests.worlds.steps import shards
from tests.worlds.steps.exact_model import LAYOUT
from tests.worlds.steps.world import StepWorld

pytestmark = pytest.mark.slow


def exact_rounds():
    world = StepWorld(1, (3, 2), averaging=AveragingConfig(bits=4))
    assert world.settle(600) == ""
    return world


def flowing_rounds():
    return Homes(averaging=AveragingConfig(INTERVAL, growth=0, flowing=True, bits=4), holders=2)


@pytest.mark.parametrize("play", [exact_rounds, flowing_rounds])
def test_a_cards_chunks_are_sent_and_are_those_of_the_host(play, monkeypatch):
    """The worlds round a single value. Here its chunk passes for a regular one of a large stage."""
    monkeypatch.setattr(rounded_format.RoundedFormat, "regular_chunks", [0])
    monkeypatch.setattr(rounded_format, "pays_to_compile", lambda parameters, bits: True)
    monkeypatch.setattr(rounded_format, "compiled_squares", rounded_format.sum_of_squares)
    monkeypatch.setattr("actors.rounding.blocks.why_not_compiled", lambda: "it takes seconds")
    of_cards = []
    sent = []
    export = shards._gradient
    make_send = Send.__init__

    def export_on_card(engine, request):
        event = export(engine, request)
        if request.rounding is None:
            return event
        format_ = rounded_format.RoundedFormat(LAYOUT, 4, request.rounding.replicas)
        of_cards.append(format_.encode(0, event.values[format_.span(0)], request.rounding.key))
        return replace(event, rounded=of_cards[-1])

    def noting(send, *given, **named):
        make_send(send, *given, **named)
        if getattr(send.message, "phase", None) is AllReducePhase.SCATTER and send.message.chunk == 0:
            sent.append(send.payload[0])

    monkeypatch.setattr(Send, "__init__", noting)
    play()
    of_hosts = [chunk.tobytes() for chunk in sent]
    sent.clear()
    monkeypatch.setattr(shards, "_gradient", export_on_card)
    play()
    assert sent and [chunk.tobytes() for chunk in sent] == of_hosts
    assert all(any(np.shares_memory(chunk, rounded) for rounded in of_cards) for chunk in sent)
