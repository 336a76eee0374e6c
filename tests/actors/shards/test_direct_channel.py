"""Calls over the socket to a shard: their order, their errors, and the end of its process."""

from __future__ import annotations

import asyncio
import operator
import pickle
import struct
import threading
from unittest.mock import Mock

import numpy as np
import pytest

from actors.shards.direct_channel import ChannelClosedError, DirectChannel, listen
from actors.shards.group import ShardFailedError
from sharding.devices import PassMemoryError


class TwoPartError(Exception):
    """Pickle cannot make it again."""

    __module__ = "sharding.devices"

    def __init__(self, one, other):
        super().__init__(f"{one} and {other}")


class Target:
    def __init__(self):
        self.total, self.released = np.zeros(1 << 19), threading.Event()

    def add(self, values):
        self.total += values
        return self.total  # the next call changes it

    def fail(self, kind):
        raise {"own": PassMemoryError("Use less."), "odd": TwoPartError("a", "b"), "exit": SystemExit(3)}[kind]

    def wait(self):
        self.released.wait()


@pytest.mark.parametrize("overlaps", [False, True])
def test_calls_run_in_their_order_and_errors_end_none_but_their_own(overlaps):
    async def scene():
        channel = await DirectChannel.open(listen(target := Target(), overlaps=overlaps))
        calls = [channel.call("add", np.ones(1 << 19)) for _ in range(4)]
        calls.pop(1).cancel()
        calls += [channel.call("fail", kind) for kind in ("own", "odd", "exit")] + [channel.call("add", "text")]
        found = await asyncio.gather(*calls, return_exceptions=True)
        unanswered = channel.call("wait")
        channel.close()
        for call in (unanswered, channel.call("wait")):
            with pytest.raises(ChannelClosedError):
                await call
        target.released.set()
        return found

    *sums, own, odd, ended, other = asyncio.run(scene())
    assert list(map(operator.methodcaller("mean"), sums)) == [1, 3, 4]
    assert (type(own), str(own)) == (PassMemoryError, "Use less.") and "in fail" in own.__notes__[0]
    assert [type(one) for one in (odd, ended, other)] == [ShardFailedError] * 3
    assert (str(odd), str(ended)) == ("a and b", "SystemExit: 3")


@pytest.mark.parametrize("most", [5, 1000, 1 << 20])
def test_answers_may_be_cut_and_joined_anywhere(most):
    async def scene():
        (channel := DirectChannel()).connection_made(Mock(is_closing=bool))
        calls, pickled = [channel.call("any") for _ in values], [pickle.dumps((one, None, "")) for one in values]
        data = memoryview(b"".join(struct.pack("<Q", len(one)) + one for one in pickled))
        while count := min(most, len(data), len(buffer := channel.get_buffer(-1))):
            buffer[:count], data = data[:count], data[count:]
            channel.buffer_updated(count)
        return [call.result() for call in calls]

    values = ["a", "b" * 40_000, "c", "d" * 32_700, "e" * 100]
    assert asyncio.run(scene()) == values


@pytest.mark.parametrize("name", ["missing", "long" * 30])
def test_without_room_for_a_socket_there_is_none(tmp_path, monkeypatch, name):
    (tmp_path / ("long" * 30)).mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / name))
    assert listen(Target(), overlaps=True) == "" and not list(tmp_path.glob("*/*"))
