"""The plan of a run: how fast its config is, and the best layouts for its participants."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import combinations

from actors.interface.overrides import settings_of
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.planning.chat_speed import chat_tokens_per_s
from orchestrator.planning.fitting import chosen_settings, fitted, is_tight, variants, with_type
from orchestrator.planning.layouts.forecasts import LayoutForecasts, PlannedLayout, RunLayout
from orchestrator.planning.layouts.lab_placement import LabPlacements
from orchestrator.planning.layouts.open_forecasts import OpenForecasts, forecasts_for, lab_of
from orchestrator.planning.layouts.placement import Groups
from orchestrator.planning.layouts.search import find_layouts, has_layout
from orchestrator.planning.layouts.stage_costs import StageCosts, extra_rounds
from orchestrator.planning.machines.box import Box
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.progress import Notify, silent
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.traffic_settings import (
    MANY_MACHINES,
    MANY_REPLICAS_SETTINGS,
    best_seconds,
    changed_traffic_settings,
    tried_ratios,
    with_traffic_settings,
    with_tuning_settings,
)
from orchestrator.planning.two_stages import two_stage_advice
from orchestrator.planning.unsplit import Unsplit, best_single, whole_replicas
from orchestrator.planning.worth.prices import Prices
from orchestrator.planning.worth.reached_loss import priced, reached_loss, step_tokens, token_factor, with_tokens
from orchestrator.telemetry.format.architecture import architecture_lines
from sharding.codecs.formats import Direction, codec_method, message_format
from sharding.codecs.preparation import SLOW_CALIBRATION_WIDTH
from sharding.config import CodecConfig
from sharding.plan.partition import partition
from sharding.plan.splits import DEGREES, Degrees

LARGER_STEPS = 4
MUCH_FASTER = 1.5
TOLERANCE = 0.03
"""Where only speed is ranked, a layout with fewer stages is better even if its step takes this much longer, which is a
plan's usual error. Each further boundary costs traffic, adds a codec's error, and is one more place to lose a stage."""


def configured_run(
    config: RunConfig, measured_flops: Callable[[int], float]
) -> tuple[list[PlannedParticipant], RunLayout]:
    """Return the participants that a run starts with, and its layout.

    Args:
        config: of the run. Its emulated connections and speeds are those of the participants.
        measured_flops: returns the speed of each of this many participants on this machine. Called if the config
            emulates no speed.
    """
    layout = config.layout
    costs = StageCosts(config)
    stages = partition(costs.model, layout.stages, layout.layers_per_stage)
    places = [(stage, replica) for stage in stages for replica in range(layout.replicas)]
    participants = []
    flops = 0.0
    for number, (stage, replica) in enumerate(places, 1):
        emulate = settings_of(config.emulate, "", stage.index, replica)
        if not emulate.tokens_per_s:
            flops = flops or measured_flops(len(places))
        connection = HomeConnection.of_mbps(
            emulate.up_mbps, emulate.down_mbps, emulate.delay_ms + emulate.jitter_ms / 2
        )
        speed = costs.flops_per_s(stage, emulate.tokens_per_s) if emulate.tokens_per_s else flops
        participants.append(PlannedParticipant(f"participant-{number}", speed, connection=connection, stay_s=math.inf))
    replicas = layout.replicas
    groups = tuple(tuple(range(stage.index * replicas, (stage.index + 1) * replicas)) for stage in stages)
    train = config.train
    blocks = tuple(len(stage.layers) for stage in stages)
    return participants, RunLayout(blocks, groups, train.microbatch_size, train.num_microbatches)


@dataclass(frozen=True)
class SettingChange:
    """Another codec or average, or a larger step, and what it does. It matters to the training, so the user decides."""

    settings: str
    effect: str
    """The effect on training."""
    speed: float
    """Tokens/s, relative to the plan."""


def setting_changes(
    config: RunConfig, participants: Sequence[PlannedParticipant], layout: RunLayout
) -> list[SettingChange]:
    """Return what other settings would do to the speed of a layout, of those that `train` accepts with it."""
    before = _seconds(forecasts_for(config, participants), layout)
    found = []
    for settings, changed, effect in (*_other_codecs(config, layout), *_other_averages(config, layout)):
        if (forecasts := forecasts_for(changed, participants)).starts(layout):
            found.append(SettingChange(settings, effect, before / _seconds(forecasts, layout)))
    train = dataclasses.replace(config.train, num_microbatches=LARGER_STEPS * config.train.num_microbatches)
    forecasts = forecasts_for(dataclasses.replace(config, train=train), participants)
    for settings, larger in _larger_steps(layout):
        if forecasts.starts(larger) and forecasts.fits_memory(larger):
            speed = LARGER_STEPS * before / _seconds(forecasts, larger)
            found.append(SettingChange(settings, "fewer updates for the same tokens", speed))
            break
    return found


def _other_codecs(config: RunConfig, layout: RunLayout) -> Iterator[tuple[str, RunConfig, str]]:
    """Yield the settings of each, the config with them, and their effect on training."""
    transforms = [("codec.name=transform", CodecConfig("transform"), "the model learns less from a token")]
    if codec_method(config.codec.name).has_ratio:
        transforms = []
        for ratio in tried_ratios(config):
            codec = dataclasses.replace(config.codec, ratio=ratio)
            worth = priced(config).prices.worth(dataclasses.replace(config, codec=codec), layout.stages)
            transforms.append((f"codec.ratio={ratio:g}", codec, f"learns like a model of {worth:.2f} times its size"))
    if config.model.is_pretrained:
        by_ratio = "codec.bits=0" if config.codec.even_bits else "codec.name=transform"
        transforms = [
            (f"{by_ratio} codec.ratio=4", CodecConfig("transform", ratio=4), "nearly the same loss"),
            (f"{by_ratio} codec.ratio=8", CodecConfig("transform", ratio=8), "a calibration, and more loss"),
        ][: 1 if config.model.boundary_width >= SLOW_CALIBRATION_WIDTH else 2]
    for settings, codec, effect in (
        ("codec.name=dense", CodecConfig("dense"), "activations and gradients are exact"),
        ("codec.name=quantized", CodecConfig("quantized"), "nearly the same loss as with dense"),
        *transforms,
    ):
        if layout.stages > 1 and not _is_used(codec, config):
            model = dataclasses.replace(config.model, codec_ends="")
            yield settings, dataclasses.replace(config, model=model, codec=codec), effect


def _other_averages(config: RunConfig, layout: RunLayout) -> Iterator[tuple[str, RunConfig, str]]:
    """Yield the same for ways to average."""
    own = config.averaging
    if not own.has_local_steps or max(map(len, layout.groups)) == 1:
        return
    half = max(1, own.interval // 2)
    changes = [(f"averaging.interval={half}", dataclasses.replace(own, interval=half), "less loss")]
    if own.bits == 2:
        changes.append(("averaging.bits=4", dataclasses.replace(own, bits=4), "slightly less loss"))
    exact = dataclasses.replace(own, interval=1, bits=32)
    changes.append(("averaging.interval=1 averaging.bits=32", exact, "averages are exact"))
    for settings, averaging, effect in changes:
        yield settings, dataclasses.replace(config, averaging=averaging), effect


def _larger_steps(layout: RunLayout) -> Iterator[tuple[str, RunLayout]]:
    """Yield layouts with `LARGER_STEPS` times the tokens. A plan holds only so many microbatches, so they grow."""
    for growth in (size for size in range(1, LARGER_STEPS + 1) if LARGER_STEPS % size == 0):
        number = layout.num_microbatches * LARGER_STEPS // growth
        size = layout.microbatch_size * growth
        settings = [f"train.num_microbatches={number}"] if number != layout.num_microbatches else []
        settings += [f"train.microbatch_size={size}"] if growth > 1 else []
        yield " ".join(settings), dataclasses.replace(layout, num_microbatches=number, microbatch_size=size)


def _is_used(codec: CodecConfig, config: RunConfig) -> bool:
    used = config.codec
    if config.model.codec_ends:
        return False
    return all(message_format(codec, config.model, way) == message_format(used, config.model, way) for way in Direction)


def _seconds(forecasts: LayoutForecasts, layout: RunLayout) -> float:
    if not forecasts.simulates:
        return forecasts.forecast(layout).cost_s(fastest=True)
    return float(forecasts.estimate(layout.layers, layout.groups, [layout.num_microbatches])[0])


@dataclass(frozen=True)
class RunPlan:
    """What `tessera plan` shows."""

    costs: StageCosts
    participants: Sequence[PlannedParticipant]
    configured: PlannedLayout | None
    """The layout of the config; None if it does not fit the participants."""
    layouts: Sequence[PlannedLayout]
    """The best layout for each of some numbers of stages: the best of all, then the others by their `cost_s`."""
    changes: Sequence[SettingChange]
    """What other settings would do to the speed of the best layout."""
    tokens: float
    """Tokens that the run trains."""
    config: RunConfig = field(default_factory=RunConfig)
    """The config, as it was given."""
    chosen: RunConfig = field(default_factory=RunConfig)
    """With the averaging and the codec of `layouts`, and what makes them fit."""
    single: Unsplit | None = None
    """The best machine alone; None if the model fits none."""
    whole: Unsplit | None = None
    """All machines as whole replicas of a public model, if the share limit forbids that and it is much faster."""
    advice: Sequence[str] = ()
    """Sentences on settings with which two stages would fit, if that is much faster."""
    fastest: bool = False
    """Whether layouts are ranked by tokens per second, and not by the time to a loss."""
    ignored: Sequence[str] = ()
    """Sentences on the settings of the participants file that count only in another kind of run."""
    assumed: dict[str, str] = field(default_factory=dict)
    """The settings that `config` has only because of the participants' network, by key."""

    @property
    def chat_tokens_per_s(self) -> float:
        """The speed of one chat with the trained model in the best layout."""
        return chat_tokens_per_s(self.chosen, self.participants, self.best.layout)

    @property
    def traffic_settings(self) -> dict[str, str]:
        """The settings that `layouts` need besides their own, by key."""
        return chosen_settings(self.config, self.chosen) | changed_traffic_settings(self.config, self.chosen)

    def config_of(self, planned: PlannedLayout) -> RunConfig:
        """Return the config whose averaging and codec a layout has."""
        return self.config if planned is self.configured else self.chosen

    def seconds(self, planned: PlannedLayout) -> float:
        """Return how long the whole run takes with a layout, with its saves and the short rounds at its start."""
        config = self.config_of(planned)
        steps = self.tokens / planned.tokens
        averaging_s = planned.forecast.averaging_s * planned.step.round_steps
        return steps * (planned.forecast.seconds + planned.saving_s) + extra_rounds(config, steps) * averaging_s

    def seconds_to_loss(self, planned: PlannedLayout) -> float:
        """Return a layout's time, with churn and times its `token_factor`.

        It ranks layouts, and is no forecast: more tokens cannot repay all that thin boundaries cost.
        """
        return self.seconds(planned) * planned.token_factor / planned.goodput

    @property
    def seconds_with_churn(self) -> float:
        """How long the run really takes with the best layout."""
        return self.seconds(self.best) / self.best.goodput

    def loss(self, prices: Prices | None = None) -> float:
        """Return the scaling law's loss at the end of that run. A fine-tuning is taken to lose nothing."""
        if self.chosen.model.is_pretrained:
            return 0.0
        layout = self.best.layout
        return reached_loss(with_tokens(self.chosen, self.tokens), layout.stages, layout.most_replicas, prices)

    def gain_of_doubling(self) -> float:
        """Return how many times as soon the best layout would reach a loss with two of each of its machines."""
        layout = self.best.layout
        forecasts = forecasts_for(self.chosen, self.participants)

        def learning_s(groups: Groups) -> float:
            step_s = float(forecasts.estimate(layout.layers, groups, [layout.num_microbatches])[0])
            return step_s * token_factor(self.chosen, layout.stages, max(map(len, groups)))

        return learning_s(layout.groups) / learning_s(tuple(2 * group for group in layout.groups))

    @property
    def best(self) -> PlannedLayout:
        """The layout with the fewest stages of those that are about the fastest, with the timeline of its step."""
        return self.layouts[0]


def plan_run(
    config: RunConfig,
    participants: Sequence[PlannedParticipant] | None,
    tokens: float,
    measured_flops: Callable[[int], float],
    kept: Collection[str] = (),
    given: Collection[str] | None = None,
    in_bf16: Sequence[PlannedParticipant] | None = None,
    *,
    fastest: bool = False,
    notify: Notify = silent,
    fewest_replicas: int = 1,
) -> RunPlan:
    """Return the plan of a run. Raises ConfigError if no layout fits the participants.

    Args:
        config: of the run.
        participants: None for those that the config starts.
        tokens: that the run should train; 0 for those of the config.
        measured_flops: see `configured_run`.
        kept: keys of settings that the plan does not choose.
        given: keys of all that the user has set. The plan chooses the others that make the model fit; with None, none.
        in_bf16: the participants with the speeds that they have if the plan chooses that type.
        fastest: rank by tokens per second, and not by the time to a loss.
        notify: is told each phase, if there are many participants. With few, a plan takes no time.
        fewest_replicas: that each stage gets.
    """
    if participants is None or len(participants) < MANY_MACHINES:
        notify = silent
    notify("Placing the participants in the config's stages")
    config = with_tokens(config, tokens)
    layout: RunLayout | None
    typed = config
    if participants is None:
        participants, layout = configured_run(config, measured_flops)
        as_written = participants
    else:
        typed = config if given is None else with_type(config, participants, given)
        participants = in_bf16 if in_bf16 and typed is not config else participants
        as_written = with_degrees(config, participants, DEGREES)
        layout = _configured_layout(config, as_written)
        if layout is not None and config.local.overrides:
            as_written = _with_overrides(config, as_written, layout)
    total = tokens or run_tokens(config)
    as_given = forecasts_for(typed, as_written)  # a run on GPUs takes that type by default
    fitting = config
    participants = machines = with_degrees(config, participants, [key for key in DEGREES if f"local.{key}" in kept])
    if given is not None:
        fitting = _fitted(typed, machines, given, total / step_tokens(config), kept)
    own = MANY_REPLICAS_SETTINGS.keys() if given is None else MANY_REPLICAS_SETTINGS.keys() & set(given)
    notify("Comparing codecs and averages")
    traffic = with_traffic_settings(fitting, participants, total / step_tokens(config), {*kept, *own}, fastest=fastest)
    forecasts = forecasts_for(traffic, participants)
    notify("Comparing layouts")
    layouts = find_layouts(traffic, participants, fastest=fastest, fewest_replicas=fewest_replicas)
    if not layouts and fewest_replicas > 1 and has_layout(traffic, participants):
        raise ConfigError(
            f"No layout of these {len(participants)} machines has {fewest_replicas} replicas in every stage. Add "
            "machines, or plan with layout.replicas=1."
        )
    if not layouts:
        raise ConfigError("\n".join([_why_nothing_fits(config, participants), *architecture_lines(config.model)]))
    configured = None
    if layout is not None and as_given.fits_memory(layout) and as_given.respects_sites(layout.layers, layout.groups):
        configured = as_given.forecast(layout)
    if configured is not None and traffic == config and configured.cost_s(fastest) <= layouts[0].cost_s(fastest):
        layouts = [configured, *(one for one in layouts if one.layout.stages != configured.layout.stages)]
    has_all_costs = not (config.model.is_pretrained or fastest)  # then a further machine must never cost anything
    longest = (1 + TOLERANCE * (not has_all_costs)) * layouts[0].cost_s(fastest)
    chosen = min((one for one in layouts if one.cost_s(fastest) <= longest), key=lambda one: one.layout.stages)
    best = forecasts.forecast(chosen.layout, record=True)
    others = [one for one in layouts if one is not chosen]
    changes = setting_changes(traffic, participants, best.layout)
    single = best_single(typed, participants, given or ())
    whole = None
    if single and config.model.is_pretrained and config.layout.max_model_share < 1:
        whole = whole_replicas(dataclasses.replace(typed, averaging=traffic.averaging), participants, given or ())
        whole = whole if whole and whole.tokens_per_s > MUCH_FASTER * best.tokens_per_s else None
    layouts = [best, *others]
    advice = []
    if given is not None and best.layout.stages > 2:
        advice = two_stage_advice(typed, participants, given, best.forecast.seconds, total / step_tokens(config), kept)
    # A config that has local steps already has the rate that its author wants with them.
    if config.model.is_pretrained and traffic.averaging.has_local_steps and not config.averaging.has_local_steps:
        growth = {"averaging.growth"}.intersection(given or ())
        traffic = with_tuning_settings(traffic, best.layout.replicas, {*kept, *growth})
    costs = forecasts.costs
    return RunPlan(
        costs, participants, configured, layouts, changes, total, config, traffic, single, whole, advice, fastest
    )


def with_degrees(
    config: RunConfig, participants: Sequence[PlannedParticipant], kept: Collection[str]
) -> list[PlannedParticipant]:
    """Return the participants, whose boxes keep these of the config's degrees."""
    written = Degrees.of(config.local)
    found = []
    has_lab = bool(config.layout.reserved_stages) and lab_of(participants) is not None
    for machine in participants:
        if machine.box is not None:
            machine = dataclasses.replace(machine, box=machine.box.keeping(written, kept))
        elif machine.card is not None and written.cards > 1 and (machine.lab or not has_lab):
            # The config asks for more cards than it has. Contributors do not get the config's degrees.
            box = Box(1, math.inf).keeping(written, {*kept, "zero_stage", "offload"})
            machine = dataclasses.replace(machine, box=box)
        found.append(machine)
    return found


def _with_overrides(
    config: RunConfig, participants: Sequence[PlannedParticipant], layout: RunLayout
) -> list[PlannedParticipant]:
    """Return the participants, whose boxes have the degrees that the config gives to their places."""
    found = list(participants)
    for stage, group in enumerate(layout.groups):
        for replica, number in enumerate(group):
            machine = found[number]
            if machine.box is not None:
                degrees = Degrees.of(settings_of(config.local, machine.name, stage, replica))
                found[number] = dataclasses.replace(machine, box=machine.box.keeping(degrees))
    return found


def _fitted(
    config: RunConfig,
    machines: Sequence[PlannedParticipant],
    given: Collection[str],
    steps: float,
    kept: Collection[str],
) -> RunConfig:
    """Choose the open settings. A third machine is spent on wider weights only if that is as fast as two without it."""

    def chosen(some: Sequence[PlannedParticipant], longest: float = math.inf) -> RunConfig:
        return fitted(config, some, given, lambda one: best_seconds(one, some, steps, kept), longest)

    if len(list(variants(config, machines, given))) == 1 and has_layout(config, machines):
        return config  # there is nothing to compare
    if len(machines) != 3 or not is_tight(config, machines):
        return chosen(machines)
    pairs = set(combinations([dataclasses.replace(one, name="") for one in machines], 2))
    return chosen(machines, min(best_seconds(chosen(pair), pair, steps, kept) for pair in pairs))


def _why_nothing_fits(config: RunConfig, participants: Sequence[PlannedParticipant]) -> str:
    stages = min(len(participants), config.model.num_layers)
    share = config.layout.max_model_share
    in_lab = sum(one.lab is not None for one in participants)
    if config.layout.reserved_stages and 0 < in_lab < config.model.num_layers and in_lab < len(participants):
        return (
            "No layout fits: an open run begins with one of the lab's machines in each stage, and the lab has "
            f"{in_lab}. With so few stages, one is larger than the memory or layout.max_model_share={share:g} allow. "
            "Add machines to the lab, list each of its GPUs as a machine, or use a smaller model."
        )
    if stages < 2 and share < 1:
        return (
            f"No layout fits: with layout.max_model_share={share:g}, a run needs two participants or more, and a model "
            "of two layers or more."
        )
    return (
        f"No layout fits: with {stages} stages or fewer, a stage is larger than the participants' memory or "
        f"layout.max_model_share={share:g} allow. Add participants, or use a smaller model."
    )


def run_tokens(config: RunConfig) -> float:
    """Return the number of tokens that a run trains, and those with which it calibrates its codec."""
    return float(config.total_steps * step_tokens(config))


def _configured_layout(config: RunConfig, participants: Sequence[PlannedParticipant]) -> RunLayout | None:
    """Return the layout of the config with the best places for the participants; None if it does not fit them."""
    if config.layout.reserved_stages and lab_of(participants):
        return LabPlacements(config, OpenForecasts(config, participants)).configured()
    layout = config.layout
    train = config.train
    costs = StageCosts(config)
    if layout.stages * layout.replicas > len(participants):
        return None
    stages = partition(costs.model, layout.stages, layout.layers_per_stage)
    search = LayoutForecasts(config, participants).placement_search()
    placement = search.place([len(stage.layers) for stage in stages], layout.replicas)
    if placement.rate < 0:
        return None
    return RunLayout(placement.layers, placement.groups, train.microbatch_size, train.num_microbatches)
