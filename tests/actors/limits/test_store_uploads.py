"""A checkpoint and the links of a participant share its `--up`, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from actors.limits.config import LimitsConfig
from actors.limits.upload_meter import share_uplink, upload_meter
from actors.transport.emulation.shaper import Shaper
from actors.transport.emulation.shaping import Shape
from actors.transport.wire.schema import Lane
from tests.actors.transport.virtual import virtually


class BusyLink:
    shaped_lane, blocked, sent = Lane.BULK, False, 0

    def next_piece(self, limit):
        return memoryview(bytes(limit))

    def deliver(self, piece):
        self.sent += len(piece)


@pytest.mark.slow
@pytest.mark.parametrize(("shares", "total_mbps"), [(True, 2), (False, 3.5)])
def test_links_give_way_to_an_upload_and_get_the_whole_rate_afterwards(tmp_path, shares, total_mbps):
    async def run():
        in_shard, in_mesh = (upload_meter(LimitsConfig(up_mbps=2), 0, str(tmp_path)) for _ in range(2))
        in_shard._clock, shaper, link = asyncio.get_running_loop().time, Shaper(Shape(2)), BusyLink()

        async def upload():
            while True:  # noqa: ASYNC110
                await asyncio.sleep(in_shard.spend(in_shard.piece_bytes))

        shaper.ready(link)
        sharing = asyncio.create_task(share_uplink(in_mesh, shaper.charge if shares else lambda _: None))
        files = [asyncio.create_task(upload()) for _ in range(2)]
        await asyncio.sleep(8)  # in which a Mbit/s is a megabyte
        assert 0.9 * total_mbps < (link.sent + in_mesh.total()) / 1e6 <= total_mbps and link.sent > 0.4e6
        for one in files:
            one.cancel()
        link.sent = 0
        await asyncio.sleep(8)
        assert 1.8e6 < link.sent <= 2e6
        sharing.cancel()
        shaper.close()

    virtually(run)
