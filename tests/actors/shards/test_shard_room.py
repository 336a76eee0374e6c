"""A newcomer's shards start before it knows its stage, in the room that its driver has reserved."""

from __future__ import annotations

from unittest.mock import Mock

from actors.interface.shard_needs import ShardNeeds
from actors.shards import shard_room
from actors.shards.shard_room import HeadStart, ShardOptions


def test_the_first_group_gets_the_shards_that_have_imported_and_the_next_one_new_ones(monkeypatch):
    monkeypatch.setattr(shard_room, "ray", ray := Mock(**{"exceptions.RayError": RuntimeError}))
    monkeypatch.setattr(shard_room, "ShardActor", actor_class := Mock())
    actor_class.options.side_effect = lambda name, **options: Mock(**{"remote.return_value": Mock(title=name)})
    options = ShardOptions("ann", "tessera", may_fork=False)
    room = HeadStart(options, ShardNeeds(shards=2), "reservation").begin()
    assert [call[0] for call in ray.util.mock_calls] == ["remove_placement_group", "placement_group"]
    assert actor_class.options.call_count == 2
    first, second = (room.shards(options, number, ["rank 0", "rank 1"]) for number in (0, 1))
    assert [shard.title for shard in first + second] == ["ann/shard-0", "ann/shard-1", "ann/shard-0.1", "ann/shard-1.1"]
    assert [shard.load.remote.called for shard in first + second] == [True, True, False, False]
