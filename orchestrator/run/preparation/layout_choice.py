"""Chooses what a cluster job leaves open of its layout: its stages, its replicas, and the split of a node's GPUs.

The stages are the fewest that fit. A node's GPUs become the data parallel ranks of one participant, as far as the rows
of a microbatch divide evenly among them. The remaining GPUs become replicas, at most one for each microbatch of a step.
Tensor, expert and context parallelism are added where the step is then estimated to be faster, or only then fits.
What the user has set stays, and the batch never changes.

`unset_choices.py` calls `with_layout` before the launch. A *split* (`Degrees`) says how one participant divides its
stage among its GPUs, and `Degrees.cards` is their number. The *plain* layout adds only data parallelism to the split
that the user has written. A *lack* is a phrase that says which memory is too small, and is empty if a layout fits.

For example, with one node of 8 GPUs, microbatches of 4 rows and a model that fits one GPU, the plain layout is one
stage with 2 replicas of 4 ranks. The search is nested: `whole_layout` tries numbers of stages, `_fastest` compares the
plain layout with `_other_splits`, and `_candidates` adds ranks, replicas and ZeRO stages to each split.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

from actors.interface.direct_links import has_direct_links
from actors.interface.shard_needs import MIN_CPUS, ShardNeeds, counted, gpus_per_shard
from actors.interface.spec import ParticipantSections
from actors.shards.memory_fit import FreeMemory, member_memory, most_in_flight, shortage, without_bf16
from orchestrator.config.checks import check, with_model_share
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.unset import RANKS, REPLICAS, STAGES, ZERO_STAGE
from orchestrator.run.cluster.machines import Machine, room_for
from orchestrator.run.cluster.memory_check import recomputing
from orchestrator.run.preparation.snapshot_room import without_snapshots
from orchestrator.run.preparation.survey import Survey, placed
from sharding.codecs.gradient_layout import codec_sums
from sharding.config import LayoutConfig
from sharding.local_config import LocalConfig
from sharding.plan.keeping import room_on_card
from sharding.plan.memory import FP32, Microbatches, nvlink_bytes
from sharding.plan.partition import StageSpec, partition, stage_parameters, trained_parameters
from sharding.plan.split_times import WITH_NVLINK, WITH_PCIE, handicap, split_times, typical_kernels_s
from sharding.plan.splits import Degrees, cuts_rows_needlessly, divides_rows, model_splits
from sharding.plan.steering import MODEL_SHARE, SNAPSHOT_INTERVAL

GIB = 1 << 30
WORTH_MORE_STAGES = 1.25
"""More stages must make a step this much faster. They leave fewer replicas, which are what survives a lost node."""
MOST_FURTHER_STAGES = 4
"""At most this many times the fewest stages that fit are compared."""
NETWORK_BYTES_PER_S = 25e9
"""A node's bandwidth for direct links is assumed to be 200 Gbit/s."""
TRANSPORT_BYTES_PER_S = 1e9
"""Without direct links, a participant is assumed to average at this rate."""


@dataclass(frozen=True)
class _Choice:
    """A layout that fits."""

    config: RunConfig
    step_s: float
    """The estimate by which layouts are compared."""
    reason: str = ""
    """Why data parallelism alone was not taken; empty if it was."""


def with_layout(config: RunConfig, cluster: Survey) -> tuple[RunConfig, str]:
    """Return the config with the unset parts of its layout, and sentences that say why they were chosen, if any."""
    kind = config.ray.with_choice_of_nodes(ShardNeeds())
    nodes = [node for node in cluster.machines if node.node_id in cluster.memory and node.room_for(kind)]
    asks_for_gpus = config.local.device == "cuda" or config.ray.accelerator_type or config.ray.gpus_per_shard
    on_gpus = config.local.wants_cards and bool(asks_for_gpus or any(node.gpus for node in nodes))
    if on_gpus:
        nodes = [node for node in nodes if node.room_for(_needs(config, Degrees.of(config.local)))]
    if STAGES not in config.checkpoint.unset:
        return _Search(config, cluster, nodes).split_named_stages() if on_gpus and nodes else (config, "")
    if not nodes:
        device = "GPU" if on_gpus else "CPU"
        return config, f"No node has room on its {device}s yet, so the layout is the default. Set layout.stages."
    return _Search(config, cluster, nodes, on_gpus=on_gpus).whole_layout()


def _needs(config: RunConfig, degrees: Degrees) -> ShardNeeds:
    """Return the resources that one participant with this split asks Ray for."""
    local = degrees.applied_to(config.local)
    gpus = gpus_per_shard(local, config.ray.gpus_per_shard or 1.0)
    return config.ray.with_choice_of_nodes(ShardNeeds(local.world_size, config.ray.cpus_per_shard or MIN_CPUS, gpus))


class _Search:
    """The layouts of one config on the nodes that have room for it."""

    def __init__(self, config: RunConfig, cluster: Survey, nodes: list[Machine], *, on_gpus: bool = True) -> None:
        self._config = config
        self._cluster = cluster
        self._nodes = nodes
        self._on_gpus = on_gpus
        self._unset = config.checkpoint.unset
        self._written = Degrees.of(config.local)
        self._most_ranks = self._written.cards
        if on_gpus and config.ray.gpus_per_shard in (0, 1):
            self._most_ranks = max(self._most_ranks, *(int(node.free_gpus) for node in nodes))
        memories = [cluster.memory[node.node_id] for node in nodes]
        self._memory: FreeMemory = max(memories, key=lambda memory: max(memory.gpus, default=0))
        """The free memory of the node with the largest GPU, by which splits are compared. `_lack` checks each node."""
        self._compares_splits = on_gpus and bool(self._memory.gpus)

    def whole_layout(self) -> tuple[RunConfig, str]:
        """Choose the stages, the replicas and the split. Return the config, and sentences that explain it.

        It tries 1, 2, 3 ... stages until the plain layout fits. If fewer stages fit with another split, more are taken
        only if they make a step `WORTH_MORE_STAGES` times as fast.
        """
        device = "GPU" if self._on_gpus else "CPU"
        best: _Choice | None = None
        fewest = 0
        why_not_fewer = ""
        last_plain = self._config
        lack = ""
        for stages in range(1, self._config.model.num_layers + 1):
            previous_lack = lack
            plain, lack = self._with_data_parallelism(stages)
            last_plain = plain or last_plain
            time_to_beat = best.step_s / WORTH_MORE_STAGES if best else math.inf
            if choice := self._fastest(stages, plain, lack, time_to_beat):
                why_not_fewer = f"With {counted(stages - 1, 'stage')}, {previous_lack}." if previous_lack else ""
                if best is not None:
                    fewer = counted(best.config.layout.stages, "stage")
                    why_not_fewer = f"With {fewer}, a step would take {best.step_s / choice.step_s:.1f} times as long."
                best = choice
                fewest = fewest or stages
            if (plain is not None and not lack) or (fewest and stages >= MOST_FURTHER_STAGES * fewest):
                break
        if best is None:
            return last_plain, f"No layout seems to fit this cluster's {device}s."  # the launch says what would help
        sentences = [f"The model fits into {counted(best.config.layout.stages, 'stage')} on this cluster's {device}s."]
        sentences.append(why_not_fewer)
        if self._on_gpus:
            sentences += [f"It {self._use(best.config)}", _split_sentence(best)]
        return best.config, " ".join(filter(None, sentences))

    def split_named_stages(self) -> tuple[RunConfig, str]:
        """Choose only the split. Unless a participant can have several GPUs, the config stays as it is."""
        if not self._compares_splits:
            return self._config, ""
        stages = self._config.layout.stages
        choice = self._fastest(stages, *self._with_data_parallelism(stages), math.inf)
        if choice is None or choice.config.local.world_size == 1:
            return self._config, ""
        return choice.config, f"The run {self._use(choice.config)} {_split_sentence(choice)}"

    def _with_data_parallelism(self, stages: int) -> tuple[RunConfig | None, str]:
        """Return the preferred layout that adds no other split and fits, or else the widest one and what it lacks."""
        widest = None
        widest_lack = ""
        for candidate in filter(None, map(_checked, self._candidates(stages, self._written))):
            lack = self._lack(candidate)
            if not lack:
                return candidate, ""
            if widest is None or candidate.local.world_size >= widest.local.world_size:
                widest = candidate
                widest_lack = lack
        return widest, widest_lack

    def _fastest(self, stages: int, plain: RunConfig | None, lack: str, time_to_beat: float) -> _Choice | None:
        """Return the fastest layout that fits, given the result of `_with_data_parallelism`."""
        best = None
        plain_s = math.inf
        if plain is not None and not lack:
            plain_s = self._step_s(plain) if self._compares_splits else 0.0
            if plain_s < time_to_beat or time_to_beat == math.inf:
                best = _Choice(plain, plain_s)
        for step_s, candidate in sorted(self._other_splits(stages), key=lambda timed: timed[0]):
            if step_s >= min(plain_s, time_to_beat):
                break
            if (valid := _checked(candidate)) and not self._lack(valid):
                return _Choice(valid, step_s, _against_plain(plain, lack, plain_s / step_s))
        return best

    def _other_splits(self, stages: int) -> Iterator[tuple[float, RunConfig]]:
        """Yield the time of a step and the preferred layout, for each further split that a GPU has room for."""
        if not self._compares_splits:
            return
        train = self._config.train
        kept = {name: value for name, value in vars(self._written).items() if f"local.{name}" not in self._unset}
        for split in model_splits(self._config.model, self._most_ranks, kept):
            if split.cards == self._written.cards:
                continue
            # For each ZeRO stage, time only the first candidate that fits, and skip those that need more memory than
            # one that did not.
            timed: set[int] = set()
            too_small: list[RunConfig] = []
            for candidate in self._candidates(stages, split):
                degrees = Degrees.of(candidate.local)
                is_needless = cuts_rows_needlessly(degrees, train.microbatch_size, train.rows_together)
                if is_needless and kept.keys().isdisjoint(("data_parallel", "context_parallel")):
                    continue
                if degrees.zero_stage in timed or any(_needs_more(candidate, other) for other in too_small):
                    continue
                if (step_s := self._step_s(candidate)) == math.inf:
                    too_small.append(candidate)
                else:
                    timed.add(degrees.zero_stage)
                    yield step_s, candidate

    def _candidates(self, stages: int, split: Degrees) -> Iterator[RunConfig]:
        """Yield the configs that add data parallel ranks and replicas to a split, the preferred one first."""
        config = self._config
        layout = config.layout
        if STAGES in self._unset:
            layout = replace(layout, stages=stages)
            if MODEL_SHARE in self._unset:
                layout = replace(layout, max_model_share=LayoutConfig.max_model_share, auto_share=True)
        shapes = self._gpu_shapes(stages, split) if self._on_gpus else self._cpu_shapes(stages)
        for degrees, replicas in shapes:
            zero_stages = [degrees.zero_stage]
            if ZERO_STAGE in self._unset and degrees.data_parallel * degrees.context_parallel > 1:
                zero_stages.append(3)
            for zero_stage in zero_stages:
                local = replace(degrees, zero_stage=zero_stage).applied_to(config.local)
                yield replace(config, local=local, layout=replace(layout, replicas=replicas))

    def _gpu_shapes(self, stages: int, split: Degrees) -> list[tuple[Degrees, int]]:
        """Return pairs of degrees and replicas. Those with most GPUs come first, and of them those with most ranks."""
        config = self._config
        layout = config.layout
        train = config.train
        options = [split]
        if RANKS in self._unset:
            options = [replace(split, data_parallel=ranks) for ranks in range(1, self._most_ranks // split.cards + 1)]
        shapes = []
        for degrees in options:
            is_written = degrees == self._written
            if not (is_written or divides_rows(degrees, train.microbatch_size, train.rows_together)):
                continue
            places = room_for(self._nodes, _needs(config, degrees))
            replicas = self._replicas(places // stages) if REPLICAS in self._unset else layout.replicas
            needed = stages * replicas
            if STAGES not in self._unset:  # wider participants must not take the GPUs of those that are to come
                needed = stages * max(replicas, layout.max_replicas) + layout.spares
            # The split that the user has written stays even without enough GPUs: it shares them, or waits for nodes.
            if replicas and (needed <= places or is_written):
                shapes.append((degrees, replicas))
        return sorted(shapes, key=lambda shape: (shape[0].cards * shape[1], shape[0].cards), reverse=True)

    def _cpu_shapes(self, stages: int) -> list[tuple[Degrees, int]]:
        """Return the degrees and replicas on CPUs, where each node gets one participant.

        On a single node, two replicas share it, since each has one thread by default.
        """
        replicas = self._config.layout.replicas
        if REPLICAS in self._unset:
            nodes = len(self._nodes)
            replicas = self._replicas(nodes // stages if nodes > 1 else replicas // stages)
        return [(self._written, replicas)] if replicas else []

    def _replicas(self, room: int) -> int:
        """Return the number of replicas, if there is room for this many of each stage.

        With local steps, that number changes what the model learns, so it does not grow with the cluster.
        """
        config = self._config
        useful = config.layout.replicas if config.averaging.has_local_steps else config.train.num_microbatches
        return min(room, useful, config.layout.max_replicas or room)

    def _step_s(self, config: RunConfig) -> float:
        """Estimate the time of a step on typical GPUs; infinity if even the largest GPU is too small.

        A launch recomputes activations only if they do not fit otherwise, so this does the same.
        """
        local = config.local
        if not self._memory.has_bf16:
            local = without_bf16(ParticipantSections(**ParticipantSections.taken_from(config)))
        step_s = self._step_s_with(config, local)
        if step_s == math.inf and not local.recomputes:
            return self._step_s_with(config, recomputing(local))
        return step_s

    def _step_s_with(self, config: RunConfig, local: LocalConfig) -> float:
        """Estimate the time of a step with these local settings; infinity if a stage does not fit the largest GPU."""
        layout = config.layout
        run = ParticipantSections(**ParticipantSections.taken_from(config, local=local))
        gpu = WITH_NVLINK if self._memory.has_nvlink else WITH_PCIE
        gpu_bytes = max(self._memory.gpus)
        stages = partition(config.model, layout.stages, layout.layers_per_stage)
        largest = max(stages, key=partial(stage_parameters, config.model))
        microbatch_s = 0.0
        update_s = 0.0
        for stage in dict.fromkeys((largest, stages[0], stages[-1])):
            needed = member_memory(run, stage, on_gpu=True).gpu.total
            if self._memory.has_nvlink:
                needed += nvlink_bytes(local.world_size)
            if needed > gpu_bytes:
                return math.inf
            work = Microbatches(config.train.microbatch_size, config.train.seq_len, most_in_flight(run))
            kernels_s = partial(typical_kernels_s, config.model, stage, local, work, gpu)
            room = room_on_card(gpu_bytes, needed)
            times = split_times(
                run,
                stage,
                work,
                room,
                gpu.bus,
                kernels_s,
                exports_gradient=layout.replicas > 1,
                codec_values=codec_sums(run.model, stage, run.codec),
            )
            microbatch_s = max(microbatch_s, times.kernels_s + times.bus_s)
            update_s = max(update_s, times.step_bus_s + self._averaging_s(config, stage, gpu.bus))
        # The pipeline runs at the pace of its slowest stage. Filling and draining it adds stages - 1 slots.
        slots = math.ceil(config.train.num_microbatches / layout.replicas) + layout.stages - 1
        return (slots * microbatch_s + update_s) * handicap(Degrees.of(local))

    def _averaging_s(self, config: RunConfig, stage: StageSpec, bus: float) -> float:
        """Estimate a step's share of the time in which the replicas of a stage average."""
        replicas = config.layout.replicas
        ranks = config.local.world_size
        bandwidth = TRANSPORT_BYTES_PER_S
        if has_direct_links(config):
            bandwidth = bus * ranks if len(self._nodes) == 1 else NETWORK_BYTES_PER_S * ranks / self._most_ranks
        # In an all-reduce, each replica sends 2 (n - 1) / n of its fp32 gradient.
        sent = 2 * (replicas - 1) / replicas * FP32 * trained_parameters(config.model, stage)
        return sent / bandwidth / config.averaging.interval

    def _lack(self, config: RunConfig) -> str:
        """Return which memory is too small for a config's participants; empty if they fit.

        Snapshots that the user has not asked for are not counted, since the run can do without them.
        """
        if SNAPSHOT_INTERVAL in self._unset:
            config = without_snapshots(config)
        for node, group in placed(config, self._nodes):
            if lack := shortage(group, self._cluster.memory[node]):
                place = "a GPU" if lack.place == "a GPU" else "a node"
                return f"{place} would need {lack.needed / GIB:.1f} GiB, and has {lack.free / GIB:.1f} free"
        return ""

    def _use(self, config: RunConfig) -> str:
        """Return the end of a sentence about the run: how many GPUs it takes, and what keeps it from taking more."""
        layout = config.layout
        needs = _needs(config, Degrees.of(config.local))
        free = int(sum(node.free_gpus for node in self._nodes))
        used = min(free, layout.founders * needs.shards * needs.gpus)
        sentence = f"takes {used:g} of {counted(free, 'free GPU')}"
        if used < free and layout.replicas >= config.train.num_microbatches:
            return f"{sentence}; more need a larger train.num_microbatches or train.microbatch_size."
        return f"{sentence}."


def _checked(candidate: RunConfig) -> RunConfig | None:
    """Return the config as it would start; None if it would be refused."""
    try:
        check(candidate)
        return with_model_share(candidate)
    except ConfigError:
        return None


def _needs_more(config: RunConfig, other: RunConfig) -> bool:
    """Whether a GPU needs at least as much as in another layout with the same stages and the same kinds of split."""
    has_fewer_ranks = config.local.world_size <= other.local.world_size
    has_more_replicas = config.layout.replicas >= other.layout.replicas
    return has_fewer_ranks and has_more_replicas and config.local.zero_stage <= other.local.zero_stage


def _against_plain(plain: RunConfig | None, lack: str, speedup: float) -> str:
    """Return why a split was preferred to the plain layout, as the end of a sentence."""
    if plain is None:
        return "no other split has a place on these nodes"
    split = Degrees.of(plain.local).split_text()
    if lack:
        return f"with {split}, {lack}"
    replicas = counted(plain.layout.replicas, "replica")
    return f"a step is estimated to be {speedup:.2f} times as fast as with {split} and {replicas}"


def _split_sentence(choice: _Choice) -> str:
    degrees = Degrees.of(choice.config.local)
    if degrees.cards == 1:
        return ""
    settings = degrees.split_text()
    if degrees.zero_stage == 3:
        settings += " local.zero_stage=3"
    reason = f": {choice.reason}" if choice.reason else ""
    return f"Each participant has {settings}, the fastest split that fits{reason}."
