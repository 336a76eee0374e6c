"""Activations between two stages whose ranks divide rows and tokens in different ways."""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from actors.shards.direct.boundary import Boundaries
from actors.shards.direct.offers import Offers
from actors.steps.shared.endpoints import Endpoint, Handle
from sharding.config import DENSE
from sharding.local_config import LocalConfig
from sharding.plan.tensor_split import proportional_ranges
from sharding.plan.token_split import even_ranges
from tests.worlds.runtime.numpy_model import base_spec

ROWS = 3
TOKENS = 7
SPLITS = {
    "one rank": LocalConfig(),
    "context": LocalConfig(context_parallel=2),
    "context and tensor": LocalConfig(context_parallel=3, tensor_parallel=2),
    "data and context": LocalConfig(data_parallel=2, context_parallel=2),
}


class Links:
    """A pull copies at once."""

    device = "cpu"

    def __init__(self, peer, peers_links=()):
        self.offers = Offers()
        self._peer = peer
        self._peers_links = peers_links

    def endpoint_of(self, peer):
        return Endpoint(1, (), b"", "cpu", self._peer.tensor_parallel, context_parallel=self._peer.context_parallel)

    def pull(self, peer, rank, key, start, target):
        offer = self._peers_links[rank].offers.get(key)
        target.view(-1).copy_(offer.values[start : start + target.numel()])
        offer.sent += target.numel()
        return Future()


def part_of(x, local, rank):
    place = local.place_of(rank)
    rows = proportional_ranges(ROWS, (1.0,) * local.row_ranks)[place.rows]
    tokens = even_ranges(TOKENS, local.context_parallel)[place.context]
    return x[rows.start : rows.stop, tokens.start : tokens.stop].contiguous()


@pytest.mark.parametrize("receiver", SPLITS.values(), ids=SPLITS)
@pytest.mark.parametrize("sender", SPLITS.values(), ids=SPLITS)
def test_each_rank_offers_and_pulls_only_its_own_tokens(sender, receiver):
    spec = replace(base_spec(2, 1), codec=DENSE)
    x = torch.randn(ROWS, TOKENS, spec.model.boundary_width)
    senders = [Links(receiver) for _ in range(sender.world_size)]
    handles = []
    for rank, links in enumerate(senders):
        job = SimpleNamespace(reader="next", number=5)
        handles.append(Boundaries(replace(spec, local=sender), rank, links, 1).offer(job, part_of(x, sender, rank)))
    handle = np.concatenate(handles[:: sender.context_parallel * sender.tensor_parallel])
    handle[:, Handle.TOKENS] = TOKENS
    for rank in range(receiver.world_size):
        boundaries = Boundaries(replace(spec, local=receiver), rank, Links(sender, senders), 2)
        fetched, _ = boundaries.fetch(SimpleNamespace(handle=handle, boundary=0, peer="previous"))
        assert torch.equal(fetched, part_of(x, receiver, rank))
    sent = sum(offer.sent for links in senders if (offer := links.offers.get(("result", 5))))
    assert sent == x.numel() * receiver.tensor_parallel
