"""The time in which a participant's device waits for its host. Most figures are seconds for a trained parameter."""

from __future__ import annotations

from actors.steps.open_run.settings import has_flowing_rounds
from actors.steps.shared.setup import StepSections
from actors.transport.streams.limits import CHUNK_CORE_S_PER_GB, CHUNK_SERIAL_CORE_S_PER_GB
from orchestrator.planning.steps.planned_step import allreduce_share
from sharding.plan.memory import FP32
from sharding.sections import Sections

GPU_UPDATE_S = 0.15e-9
"""AdamW's kernels move 150 bytes, at 1 TB/s. Not measured."""
COPY_S = 0.7e-9
"""The time to copy a value between the pinned block and the shared buffer, measured on a CPU core. The bus works
meanwhile."""
ROWS_S = 0.3e-9
"""For each byte that a rank sends to another stage, it copies its rows to shared memory before it computes on."""
HOST_UPDATE_S = 1.5e-9
"""An update in the machine's memory: a third of that on one core, measured, as four threads share the memory's bus."""
SUMMING_S = 7e-9
"""The sums, hashes and events of an exact average, measured on a CPU core. They are spread over the cores."""
SERIAL_SUMMING_S = 1.6e-9
"""The part of that which holds the interpreter's lock."""

# Around a round of local steps, on a core of 2 GHz: `scripts/bench open --only real-size`.
BUILD_S = 55e-9
PART_S = 4e-9
ENCODE_S = 3.2e-9
DECODE_S = 1.5e-9
"""These two are for 4 bits. A card that rounds its own part should be faster, but none was timed."""
OTHER_BITS_FACTOR = 2.6
"""With another number of bits, both take this many times as long."""
CLIP_S = 5.5e-9
"""For each part that a replica adds, besides decoding it."""
OUTER_STEP_S = 4e-9
"""With the copy of the new weights to a card."""
HASH_S = 2e-9
FLOWING_ROUND_S = PART_S + OUTER_STEP_S + HASH_S
"""What a flowing round takes before and after its average. The next plan waits for the hash."""
SWAP_S = 15e-9
"""To compute with the round's first weights after an inner step."""
WRITE_S = 40e-9
LOAD_S = 21e-9


def exact_average_s(replicas: int, free_cores: float) -> float:
    """Return a replica's time for an exact average on links without a limit. Its sums and its traffic overlap."""
    wire_gb = 2 * allreduce_share(replicas) * FP32 / 1e9  # sent and received
    serial_s = SERIAL_SUMMING_S + wire_gb * CHUNK_SERIAL_CORE_S_PER_GB
    return max(serial_s, (SUMMING_S + wire_gb * CHUNK_CORE_S_PER_GB) / free_cores)


def flowing_average_s(bits: int) -> float:
    """Return a replica's time for a rounded average: it encodes its part, decodes the sums, and adds a vector."""
    return (ENCODE_S + 2 * DECODE_S) * (1.0 if bits == 4 else OTHER_BITS_FACTOR) + CLIP_S


def host_s(run: Sections, replicas: int, round_steps: float, *, on_gpu: bool) -> float:
    """Return what a step takes besides the FLOPs of its update and the averaging. The hash is beside the next step."""
    return on_gpu * inner_step_s(run) + round_host_s(run, replicas, on_gpu=on_gpu) / round_steps


def round_host_s(run: Sections, replicas: int, *, on_gpu: bool) -> float:
    """Return the part of that which a round takes only once."""
    steps = run if isinstance(run, StepSections) else StepSections(**Sections.taken_from(run))
    if has_flowing_rounds(steps):
        return FLOWING_ROUND_S
    local_steps = run.averaging.has_local_steps
    return local_steps * HOST_UPDATE_S + 2 * COPY_S * (on_gpu and (replicas > 1 or local_steps))


def inner_step_s(run: Sections) -> float:
    """Return what every update takes on a machine with a card, besides its FLOPs."""
    return GPU_UPDATE_S if run.local.offload == "none" else HOST_UPDATE_S + 2 * COPY_S
