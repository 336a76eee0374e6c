"""One invited participant on its own machine, without Ray: it trains with small NumPy shards.

    python -m tests.netlab.participant '{"command": "tessera train ...", "forwarded": [7000, 7001]}'

With `forwarded`, connections to the first port of this machine go to the second one, as behind a router. At the end it
prints the committed steps, and of each participant that it met the address and the last state of the link.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import random
import shlex
import sys
from collections.abc import Callable
from typing import Any
from unittest import mock

from actors.interface.spec import ParticipantSpec
from actors.participant import process, process_lifetime
from actors.participant.process import ParticipantProcess
from orchestrator.cli.parser import parse_arguments
from orchestrator.config.loading import load
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.tickets.site_tickets import checked_roster, site_specs
from tests.worlds.runtime.numpy_model import CountingTokens, base_spec
from tests.worlds.runtime.numpy_shards import NumpyShardGroup

LIMIT_S = 300.0


async def forward(port: int, to: int) -> asyncio.Server:
    """Pass on the bytes of every connection to a port."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()
        writer.close()

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there = await asyncio.open_connection("127.0.0.1", to)
        await asyncio.gather(copy(reader, there[1]), copy(there[0], writer))

    return await asyncio.start_server(accept, "0.0.0.0", port)


def small_spec(command: str) -> tuple[ParticipantSpec, list[str]]:
    """Return the spec of this site's participant, with a small model, and the addresses in the invitation."""
    options = parse_arguments(shlex.split(command)[1:])
    config = resolve_config(load(options.config, options.set))
    members = checked_roster(config).members
    (invited,) = site_specs(config)
    base = base_spec(config.layout.stages, config.layout.replicas, steps=config.train.steps, local_snapshot_interval=0)
    spec = dataclasses.replace(
        base,
        run_id=invited.run_id,
        name=invited.name,
        stage=invited.stage,
        folder=invited.folder,
        address=invited.address,
        tokens=lambda: CountingTokens(base),
    )
    return spec, [member.address for member in members]


async def main(command: str, forwarded: list[int]) -> None:
    """Take part until the run ends, with the settings of a `tessera train` command line."""
    if forwarded:
        await forward(*forwarded)
    spec, addresses = small_spec(command)
    ended = asyncio.Event()
    participant = ParticipantProcess(spec, ended.set)
    await participant.open()
    await participant.listen(b"", b"")
    await participant.start(addresses)
    runtime: Any = participant._runtime
    known: dict[str, str] = {}
    links: dict[str, str] = {}
    async with asyncio.timeout(LIMIT_S):
        while not ended.is_set():
            known |= {member.name: member.address for member in runtime.gossip.view.members}
            links |= {link.name: link.state for link in runtime.transport.links() if link.up}
            await asyncio.sleep(0.1)
    steps = [record.step for record in participant.poll(0, 0, 0).records]
    sys.stdout.write(json.dumps({"steps": steps, "known": known, "links": links}) + "\n")


def shards(
    spec: ParticipantSpec, room: object, rendezvous: str, on_lost: Callable[[str], None], number: int
) -> NumpyShardGroup:
    """Make shards without Ray and torch."""
    return NumpyShardGroup(spec, on_lost, random.Random(3), 0.01)


if __name__ == "__main__":
    with (
        mock.patch.object(process, "RayShardGroup", shards),
        mock.patch.object(process, "ShardRoom", lambda name, needs: mock.AsyncMock()),
        mock.patch.object(process_lifetime, "LINGER_S", 3.0),
    ):
        asyncio.run(main(**json.loads(sys.argv[1])))
