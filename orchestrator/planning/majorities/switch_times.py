"""How long labs do not train when they change their cut.

They save a snapshot and a sealed checkpoint, and copy that to its keepers. The labs of the next cut then start their
processes, fetch the stages that have their layers, and load them. None of this is assumed to overlap.

The nodes of a lab do each of these side by side, each at the rate of one disk. They share the lab's link.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

from orchestrator.planning.layouts.link_rates import line_rate
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.layouts.state_times import DISK_BYTES_PER_S, StateTimes, stage_state_bytes
from orchestrator.planning.majorities.parts import LabBox
from sharding.sections import Sections

AGREEING_S = 25.0
"""The labs' commands start again, listen for each other, and sign the next cut."""

_Node = tuple[str, str]
"""The names of a lab and of one of its machines."""


class CutState:
    """The state of a training, as the labs of one cut hold it.

    Args:
        run: the settings.
        layers: the blocks of each stage.
        boxes: that serve the stages.
    """

    def __init__(self, run: Sections, layers: Sequence[int], boxes: Sequence[LabBox]) -> None:
        self._stages = list(zip(stages_of(layers), boxes, strict=True))
        self._bytes = [stage_state_bytes(run, stage) for stage, _ in self._stages]
        of_node = Counter[_Node]()
        for box, nbytes in zip(boxes, self._bytes, strict=True):
            of_node[_node(box)] += nbytes
        self.most_bytes = max(_by_lab(of_node).values())
        """The state of the lab that has most."""
        self._times = [
            StateTimes.of(run, stage, box.ranks.cards, nbytes / of_node[_node(box)])
            for (stage, box), nbytes in zip(self._stages, self._bytes, strict=True)
        ]
        self._node_rate = min(DISK_BYTES_PER_S, *(line_rate(box.machine) for box in boxes))
        links = (box.machine.site.internet if box.machine.site else box.machine.connection for box in boxes)
        self._lab_rate = min(min(link.up, link.down) for link in links)
        # The nodes of a keeper take turns with a writer's stages, and the smallest lab may keep those of the largest.
        nodes = Counter(lab for lab, _ in of_node)
        turns = {lab: math.ceil(count / min(nodes.values())) for lab, count in nodes.items()}
        kept_by_node = max(min(turns[lab] * nbytes, self.most_bytes) for (lab, _), nbytes in of_node.items())
        self._copy_s = self._transfer_s(kept_by_node, self.most_bytes)

    def save_s(self, keepers: int) -> float:
        """Return the time from a notice until this many labs have each part of the checkpoint."""
        writing_s = max(stage.snapshot_s + stage.sealed_s for stage in self._times)
        return writing_s + (keepers - 1) * self._copy_s

    @property
    def start_s(self) -> float:
        """The time until the labs train, if they have their stages on their own disks."""
        return max(stage.start_s for stage in self._times)

    def fetch_s(self, before: CutState) -> float:
        """Return the further time if another cut has written the checkpoint. It assumes no useful copies."""
        fetched = Counter[_Node]()
        for (old, writer), nbytes in zip(before._stages, before._bytes, strict=True):
            readers = (box for stage, box in self._stages if not set(stage.layers).isdisjoint(old.layers))
            for node in {_node(box) for box in readers if box.lab != writer.lab}:
                fetched[node] += nbytes
        return self._transfer_s(max(fetched.values(), default=0), max(_by_lab(fetched).values(), default=0))

    def _transfer_s(self, node_bytes: int, lab_bytes: int) -> float:
        return max(node_bytes / self._node_rate, lab_bytes / self._lab_rate)


def _node(box: LabBox) -> _Node:
    return box.lab, box.machine.name


def _by_lab(of_node: Counter[_Node]) -> Counter[str]:
    of_lab = Counter[str]()
    for (lab, _), nbytes in of_node.items():
        of_lab[lab] += nbytes
    return of_lab
