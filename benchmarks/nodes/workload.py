"""The work, the nodes and the events that all contenders get."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from itertools import accumulate

MIN_NODES = 2
MAX_NODES = 3
GROUP_NODES = 5
"""The nodes of the parts in which several die at once."""
WORKER_NODE = {"worker": 1.0}
"""A resource of every node but the head."""
VOCABULARY = 256
STEP_WORK_S = 3.0
"""A step's microbatches take this long on one node, and a third of it on three."""
CHECKPOINT_INTERVAL = 10
STEPS_AFTER_CHECKPOINT = (2, 4, 7)
"""When single losses happen. Their median is just below the 4.5 steps that a loss at a random time would repeat."""

CHURN_S = 160.0
CHURN_EVENTS = 8
CHURN_SEEDS = 3

FAST_HEALTH_CHECKS = {
    "RAY_health_check_initial_delay_ms": "1000",
    "RAY_health_check_period_ms": "500",
    "RAY_health_check_timeout_ms": "1000",
    "RAY_health_check_failure_threshold": "3",
}
"""Ray Train cannot shrink until Ray has declared a node dead. By default, Ray needs five failed checks that are 3 s
apart and may take 10 s each. With these values it needs about 2 s for a killed node, and 4 s for a frozen one."""


@dataclass(frozen=True)
class Training:
    """The model and the batch. By default they are tiny, so that only the pace decides the speed."""

    hidden_size: int = 32
    layers: int = 2
    heads: int = 4
    microbatches: int = 12
    microbatch_size: int = 4
    seq_len: int = 16
    steps: int = 400
    """More than a part has time for. Tessera's learning rate depends on it."""
    saves: bool = True
    """Whether Tessera writes checkpoints and snapshots. torchft never does."""
    collective_timeout_s: float = 3.0
    """Ends a control's wait for a frozen peer; torch's default is 30 minutes. Two steps of two workers fit into it."""

    @property
    def microbatch_s(self) -> float:
        """A worker waits after its real work until a microbatch has taken this long."""
        return STEP_WORK_S / self.microbatches

    @property
    def state_bytes(self) -> int:
        """The size of the matrices and of AdamW's two moments for them, in fp32. All contenders have these."""
        return 3 * 4 * (self.layers * 10 * self.hidden_size**2 + 2 * VOCABULARY * self.hidden_size)


STAGED_TRAINING = Training(layers=3, steps=700)
"""For the parts with several stages. Each stage needs a layer, and a trace has time for 550 steps."""


@dataclass(frozen=True)
class Setup:
    """How a contender uses its nodes."""

    stages: int = 1
    """Tessera's. Each takes an equal share of a microbatch's time, so a step is the same work as with one."""
    min_nodes: int = MIN_NODES
    """A run begins on this many, and Ray Train waits for them."""
    max_nodes: int = MAX_NODES
    """Further nodes stay idle."""
    checkpoint_interval: int | None = CHECKPOINT_INTERVAL
    """None leaves the choice to Tessera."""
    shares_folder: bool = True
    """Whether the nodes see the folder of the checkpoints. Ray Train needs that."""
    checks_work: bool = False
    """Whether Tessera computes some passes twice, as it does by default. The controls do not."""


MAJORITY = Setup(max_nodes=GROUP_NODES)
ONLY_REPLICA = Setup(stages=3, min_nodes=3, max_nodes=3)
TRACE = Setup(stages=2, max_nodes=GROUP_NODES, checkpoint_interval=None, shares_folder=False, checks_work=True)


def ideal_step_s(nodes: int, stages: int) -> float:
    """Return the time of a step if only the paced work took time; infinite if a stage has no node.

    The stage with the fewest replicas sets the pace, and the pipeline fills and drains once in each step.
    """
    replicas = nodes // stages
    if not replicas:
        return math.inf
    training = Training()
    return (math.ceil(training.microbatches / replicas) + stages - 1) * training.microbatch_s / stages


@dataclass(frozen=True)
class PlannedEvent:
    """A loss or an arrival under churn."""

    second: float
    victim: int | None
    """The node that dies, counted from the oldest. None for an arrival."""


def draw_churn(seed: int) -> list[PlannedEvent]:
    """Return losses and arrivals in turn, at drawn times within `CHURN_S`."""
    draws = random.Random(seed)
    gaps = [draws.uniform(1, 2) for _ in range(CHURN_EVENTS + 1)]
    seconds = [CHURN_S * elapsed / sum(gaps) for elapsed in accumulate(gaps[:-1])]
    return [
        PlannedEvent(second, None if index % 2 else draws.randrange(MAX_NODES)) for index, second in enumerate(seconds)
    ]
