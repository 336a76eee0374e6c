"""One participant of the attacked run as a process, without Ray.

    python -m benchmarks.hostile.participant FOLDER NAME STAGE

FOLDER holds its identity. The process prints its address, reads those of the others from standard input, and then takes
part. Every half second it prints its step, the time and its memory, one JSON object per line.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import random
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import ray  # noqa: F401  (a real participant has it in memory, which is measured here)

from actors.interface.spec import ParticipantSpec
from actors.messaging.receiver import Receiver
from actors.messaging.registry import build_registry
from actors.messaging.tensor_admission import most_kept
from actors.participant.event_log import EventLog
from actors.participant.runtime import Endpoint, ParticipantRuntime
from actors.transport.connections.profile import PROFILES
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity
from actors.transport.tcp import TcpTransport
from benchmarks.hostile.run_spec import COMPUTE_S, attacked_spec
from tests.worlds.runtime.numpy_shards import NumpyShardGroup

INTERVAL_S = 0.5


def make_shards(spec: ParticipantSpec, on_lost: Callable[[str], None], number: int) -> NumpyShardGroup:
    """Return shards whose jobs take time, but hardly any of the processor."""
    return NumpyShardGroup(spec, on_lost, random.Random(number), COMPUTE_S)


async def take_part(folder: Path, name: str, stage: int) -> None:
    """Listen, learn the addresses of the others, and train until the process is killed."""
    spec = attacked_spec(folder, name, stage)
    identity = Identity.load_or_create(folder)
    log = EventLog(name)
    receiver = Receiver(log.add)
    profile = PROFILES[spec.mesh.profile]
    transport = TcpTransport(
        identity,
        spec.run_id,
        build_registry(),
        receiver,
        profile,
        max_kept=most_kept(spec),
        gossip=receiver.gossip,
    )
    address = await transport.listen("127.0.0.1", 0)
    say(address=address)
    others = json.loads(await asyncio.to_thread(sys.stdin.readline))
    crypto = RunCrypto(identity, spec.run_id)
    runtime = ParticipantRuntime(spec, Endpoint(transport, receiver, address), crypto, log, make_shards)
    runtime.start(tuple(others))
    threading.Thread(target=end_with_parent, daemon=True).start()
    process = psutil.Process()
    while True:
        await asyncio.sleep(INTERVAL_S)
        protocol = runtime.protocol
        say(
            t=time.monotonic(),
            step=protocol.commit if protocol is not None else -1,
            step_id=protocol.context.step_id if protocol is not None else 0,
            failure=runtime.failure,
            memory=process.memory_full_info().uss,
            cpu_s=sum(process.cpu_times()[:2]),
            refused=transport.refused,
        )


def end_with_parent() -> None:
    """End the process when its standard input closes."""
    sys.stdin.read()
    os._exit(0)


def say(**values: Any) -> None:
    """Write one line."""
    sys.stdout.write(json.dumps(values) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR)
    asyncio.run(take_part(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])))
