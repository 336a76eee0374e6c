"""Reads the participants of a planned run from a YAML file."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any, Final, Literal

import yaml
from annotated_types import Interval, Unit
from pydantic import TypeAdapter, ValidationError

from actors.transport.emulation.config import Mbps, Milliseconds
from checkpoint.storage.user_folders import absolute_path
from orchestrator.config.run_config import ConfigError
from orchestrator.config.settings import fields_of
from orchestrator.config.suggestions import quoted
from orchestrator.config.written_values import check_point, whole_number
from orchestrator.config.yaml_text import parse_yaml, read_yaml_text
from orchestrator.planning.machines.box import Box
from orchestrator.planning.machines.known_cards import (
    GPUS,
    GpuName,
    bus_of,
    card_of,
    gpu_named,
    memory_gib_named,
    training_flops,
    usable_gib,
)
from orchestrator.planning.machines.participant import USUAL_STAY_S, Lab, PlannedParticipant, Site, cores_beside
from orchestrator.planning.steps.connections import HomeConnection

MAX_PARTICIPANTS = 10_000
MAX_SITES = 100
HOUR_S = 3600.0
FASTEST_CPU: Final = 2e12
"""FLOP/s in training. A machine that is given only by a speed of at least this is a card."""
_LARGEST: Final = {
    "memory_gib": (6144, "GiB", "MiB"),
    "main_memory_gib": (6144, "GiB", "MiB"),
    "tflops": (10_000, "TFLOP/s", "GFLOP/s"),
    "bus_gbps": (20_000, "Gbit/s", "Mbit/s"),
}
"""The most that any machine has, its unit, and the unit that a larger number probably has."""
_LARGEST_CARD_GIB: Final = 1024
_MOST_OVER_SHEET: Final = 2.2
"""Some cards are also sold or rebuilt with twice their memory."""
_LEAST_OF_SUM: Final = 0.75
"""A sum of all cards' memory is at least this share of their data sheet's, or it is that of a smaller model."""
_SMALLER_MODELS_GIB: Final = {"v100": 16, "v100-pcie": 16, "a100": 40, "a100-pcie": 40}


@dataclass(frozen=True)
class ParticipantEntry:
    """Participants of the same kind. Give one of `gpu`, `tflops` and `tokens_per_s`."""

    name: str = ""
    """The name of the participant; several get numbers."""
    count: Annotated[int, Interval(ge=1, le=MAX_PARTICIPANTS)] = 1
    """How many there are."""
    gpu: GpuName | None = None
    """Its GPU."""
    gpus: Annotated[int, Interval(ge=1, le=64)] = 1
    """How many cards it has."""
    tflops: Annotated[float, Interval(gt=0, le=1e6)] | None = None
    """Speed that each of its devices reaches in training, in 10**12 FLOP/s."""
    tokens_per_s: Annotated[float, Interval(gt=0, le=1e9), Unit("tokens/s")] | None = None
    """Speed that `tessera status` showed for the whole participant in a run with this config."""
    memory_gib: Annotated[float, Interval(gt=0, le=1e6), Unit("GiB")] | None = None
    """Memory of each card, or a processor's for its stage. A known card has at most what CUDA reports."""
    up_mbps: Mbps = 0.0
    """Uplink. 0: unlimited."""
    down_mbps: Mbps = 0.0
    """Downlink. 0: unlimited."""
    round_trip_ms: Milliseconds = 0.0
    """Time of a ping to other participants."""
    device: Literal["gpu", "cpu"] | None = None
    """With `tflops` or `tokens_per_s`: what computes. If not given: a GPU from 2 TFLOP/s on."""
    main_memory_gib: Annotated[float, Interval(gt=0, le=1e6), Unit("GiB")] | None = None
    """The main memory that the machine has free. If not given: no limit."""
    stay_hours: Annotated[float, Interval(ge=0.1, le=1e6), Unit("hours")] = USUAL_STAY_S / HOUR_S
    """For an open run: half of these contributors leave within this time, and others like them come."""
    gb_per_day: Annotated[float, Interval(ge=0, le=1e6), Unit("GB")] = 0.0
    """The most that it sends in a day. The plan spreads that evenly over the day. 0: unlimited."""
    bus_gbps: Annotated[float, Interval(ge=0.1, le=1e5), Unit("Gbit/s")] | None = None
    """The bus bandwidth between its cards, from `tessera doctor --device`. If not given: a published one."""
    ranks: Annotated[int, Interval(ge=1, le=64)] = 1
    """With `device: cpu`: how many processes share its stage, as cards would. Each has the speed of `tflops`."""
    cores: Annotated[int, Interval(ge=1, le=4096)] | None = None
    """The CPU cores of the node, or Slurm's `--cpus-per-task`. If not given: about 4 for each GPU."""


@dataclass(frozen=True)
class LabEntry:
    """The connections of a lab. In a file, they stand beside its `machines`."""

    up_mbps: Mbps = 0.0
    """The uplink to the internet, which all its machines share. 0: unlimited."""
    down_mbps: Mbps = 0.0
    """The shared downlink. 0: unlimited."""
    round_trip_ms: Milliseconds = 0.0
    """Time of a ping to contributors."""
    network_mbps: Mbps = 10_000.0
    """The link of each machine to the lab's other ones. 0: unlimited."""
    network_round_trip_ms: Milliseconds = 0.2
    """Time of a ping within the lab."""


@dataclass(frozen=True)
class SiteEntry(LabEntry):
    """One of several labs that train together. Its round trip is that to the other sites."""

    name: str = "site"
    """The name of the site; several get numbers."""
    count: Annotated[int, Interval(ge=1, le=MAX_SITES)] = 1
    """How many such sites there are."""
    time_share: Annotated[float, Interval(gt=0, le=1)] = 1.0
    """The share of the time for which its scheduler gives it the cards."""
    relayed: bool = False
    """Whether its machines reach the other sites only through a `tessera relay`."""


_SITE: TypeAdapter[SiteEntry] = TypeAdapter(SiteEntry)
_ENTRY: TypeAdapter[ParticipantEntry] = TypeAdapter(ParticipantEntry)
_LAB: TypeAdapter[LabEntry] = TypeAdapter(LabEntry)
SPEEDS = ("gpu", "tflops", "tokens_per_s")
CONNECTION = ("up_mbps", "down_mbps", "round_trip_ms")


def read_participants(
    path: str, flops_per_s: Callable[[float], float], *, bf16: bool = True
) -> list[PlannedParticipant]:
    """Return the participants in a file. Raises ConfigError with the line of a mistake.

    Args:
        path: of the file: a YAML list with the settings of `ParticipantEntry`. Or it has such a list as `contributors`,
            and a `lab` with the settings of `LabEntry` and another such list as `machines`. Or it has `sites`, each
            with the settings of `SiteEntry` and its `machines`.
        flops_per_s: returns the speed in FLOP/s of a device that trains this many tokens per second.
        bf16: whether GPUs that have this type compute with it.
    """
    root, found = _parsed(path)

    def participants(entries: Sequence[ParticipantEntry]) -> list[PlannedParticipant]:
        return [_participant(entry, name, flops_per_s, bf16) for entry in entries for name in _names(entry)]

    if isinstance(found, dict) and "sites" in found:
        sites = read_sites(path)
        return [machine for site, own in sites for machine in site_machines(site, own, flops_per_s, bf16=bf16)]
    lab, own, others = _contents(path, root, found)
    _check_names(path, "participants", [name for entry in (*own, *others) for name in _names(entry)])
    if lab is None:
        return participants(others)
    return _in_lab(participants(own), lab, is_alone=not others) + participants(others)


def read_sites(path: str) -> list[tuple[SiteEntry, list[ParticipantEntry]]]:
    """Return each site of a file with the entries of its machines. Raises ConfigError with the line of a mistake."""
    root, found = _parsed(path)
    if not (isinstance(found, dict) and "sites" in found):
        raise ConfigError(f"{path} needs the section `sites`: a list of labs, each with a `name` and its `machines`.")
    sites = _sites(path, root, found)
    _check_names(path, "sites", [site.name for site, _ in sites])
    _check_names(path, "participants", [name for _, own in sites for entry in own for name in _names(entry)])
    return sites


def site_machines(
    site: SiteEntry, entries: Sequence[ParticipantEntry], flops_per_s: Callable[[float], float], *, bf16: bool
) -> list[PlannedParticipant]:
    """Return the participants of one site. The other arguments are those of `read_participants`."""
    machines = [_participant(entry, name, flops_per_s, bf16) for entry in entries for name in _names(entry)]
    return list(_at_site(machines, site))


def _check_names(path: str, what: str, names: Sequence[str]) -> None:
    if len(names) > MAX_PARTICIPANTS:
        raise ConfigError(f"{path} has {len(names):,} {what}, more than {MAX_PARTICIPANTS:,}.")
    name, times = Counter(names).most_common(1)[0]
    if times > 1:
        raise ConfigError(f"{path}: {times} {what} have the name {quoted(name)}. Give each entry its own name.")


def written_settings(path: str) -> set[str]:
    """Return the keys that a valid participants file has anywhere."""
    keys = set[str]()
    waiting = [_parsed(path)[1]]
    while waiting:
        value = waiting.pop()
        if isinstance(value, dict):
            keys.update(value)
            waiting.extend(value.values())
        elif isinstance(value, list):
            waiting.extend(value)
    return keys


def _connections(site: LabEntry) -> tuple[HomeConnection, HomeConnection]:
    """Return the line to the internet, and each machine's link to the others."""
    internet = HomeConnection.of_mbps(site.up_mbps, site.down_mbps, site.round_trip_ms / 2)
    return internet, HomeConnection.of_mbps(site.network_mbps, site.network_mbps, site.network_round_trip_ms / 2)


def _at_site(machines: Sequence[PlannedParticipant], entry: SiteEntry) -> Iterator[PlannedParticipant]:
    site = Site(entry.name, *_connections(entry), entry.time_share, entry.relayed)
    for machine in machines:
        # A lab can also offload from a single card.
        box = machine.box or (Box(1, math.inf) if machine.on_gpu else None)
        yield replace(machine, site=site, connection=site.internet, box=box)


def _in_lab(machines: Sequence[PlannedParticipant], site: LabEntry, *, is_alone: bool) -> list[PlannedParticipant]:
    internet, network = _connections(site)
    lab = Lab(internet, network)
    shared = replace(
        internet,
        up=min(network.up, internet.up / len(machines)),
        down=min(network.down, internet.down / len(machines)),
    )
    return [replace(machine, lab=lab, connection=network if is_alone else shared) for machine in machines]


def _parsed(path: str) -> tuple[yaml.Node, Any]:
    """Return a file's nodes, which know their lines, and its values."""
    file = absolute_path(path, "--participants")
    try:
        text = read_yaml_text(file)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise ConfigError(f"The participants file {path} cannot be read: {reason}.") from None
    try:
        found = parse_yaml(text)
    except ConfigError as error:
        raise ConfigError(f"The participants file {path} cannot be read as YAML: {error}.") from None
    return yaml.compose(text, yaml.SafeLoader), found


def _sites(path: str, root: yaml.Node, found: dict[Any, Any]) -> list[tuple[SiteEntry, list[ParticipantEntry]]]:
    """Return each site of a file with the entries of its machines, which are named after it."""
    listed = _child(root, "sites")
    sites = []
    for number, written in enumerate(_at_line(path, root, found, _checked_site_list)):
        node = listed.value[number] if isinstance(listed, yaml.SequenceNode) else listed
        site = _at_line(path, node, written, _checked_site)
        entries = list(_entries(path, _child(node, "machines"), written["machines"], _checked_site_machine))
        for name in _numbered(site.name, site.count):
            own = []
            for place, entry in enumerate(entries, 1):
                suffix = entry.name or (f"box{place}" if len(entries) > 1 else "")
                own.append(replace(entry, name=f"{name}-{suffix}" if suffix else name))
            sites.append((replace(site, name=name), own))
    return sites


def _contents(
    path: str, root: yaml.Node, found: Any
) -> tuple[LabEntry | None, list[ParticipantEntry], list[ParticipantEntry]]:
    """Return a file's lab, the entries of its machines, and all other entries."""
    if isinstance(found, list) and found:
        return None, [], list(_entries(path, root, found, _checked))
    if not (isinstance(found, dict) and found.keys() & {"lab", "contributors"}):
        raise ConfigError(
            f"The participants file {path} must be a list of entries such as `- {{gpu: rtx-4090}}`, or have the "
            "sections `lab` and `contributors`, or the section `sites`."
        )
    contributors = _at_line(path, root, found, _checked_sections)
    others = list(_entries(path, _child(root, "contributors"), contributors, _checked))
    if "lab" not in found:
        return None, [], others
    node = _child(root, "lab")
    site = _at_line(path, node, found["lab"], _checked_lab)
    own = list(_entries(path, _child(node, "machines"), found["lab"]["machines"], _checked_lab_machine))
    return site, own, others


def _child(node: yaml.Node, key: str) -> yaml.Node:
    """Return the node of a mapping's value; the mapping's own if it lacks the key, or has it through a merge."""
    return next((value for name, value in node.value if name.value == key), node)


def _entries(
    path: str, node: yaml.Node, entries: Sequence[Any], check: Callable[[Any], ParticipantEntry]
) -> Iterator[ParticipantEntry]:
    """Yield the checked entries of a list."""
    for number, entry in enumerate(entries):
        yield _at_line(path, node.value[number] if isinstance(node, yaml.SequenceNode) else node, entry, check)


def _at_line[T](path: str, node: yaml.Node, value: Any, check: Callable[[Any], T]) -> T:
    """Return the checked value of a node. Raises ConfigError with the line of a mistake."""
    lines = {"": node.start_mark.line + 1}
    if isinstance(node, yaml.MappingNode):
        lines |= {key.value: key.start_mark.line + 1 for key, _ in node.value}
    try:
        return check(value)
    except _EntryError as error:
        raise ConfigError(f"{path}, line {lines.get(error.key, lines[''])}: {error}") from None


class _EntryError(ValueError):
    """A mistake in one entry. `key`: the setting; empty for the whole entry."""

    def __init__(self, key: str, text: str) -> None:
        super().__init__(text)
        self.key = key


def _checked_sections(sections: dict[Any, Any]) -> list[Any]:
    """Return the contributors' entries, still unchecked. Raises _EntryError."""
    for key in sections:
        if key not in ("lab", "contributors"):
            raise _EntryError(str(key), f"Unknown section {quoted(key)}. Use lab and contributors, or sites.")
    contributors = sections.get("contributors") or []
    if not isinstance(contributors, list) or not (contributors or "lab" in sections):
        raise _EntryError("contributors", "contributors must be a list of entries such as `- {gpu: rtx-4090}`.")
    return contributors


def _checked_site_list(sections: dict[Any, Any]) -> list[Any]:
    """Return the sites' entries, still unchecked. Raises _EntryError."""
    for key in sections:
        if key != "sites":
            raise _EntryError(str(key), f"A file with sites has no other section, so leave {quoted(key)} out.")
    sites = sections["sites"]
    if not isinstance(sites, list) or not sites:
        raise _EntryError("sites", "sites must be a list of entries, each with a `name` and its `machines`.")
    return sites


def _beside_machines(lab: Any, who: str) -> dict[Any, Any]:
    """Return the other settings of a lab or a site that has machines. Raises _EntryError."""
    machines = lab.get("machines") if isinstance(lab, dict) else None
    if not isinstance(machines, list) or not machines:
        raise _EntryError("machines", f"{who} needs `machines`: a list of entries such as `- {{gpu: rtx-4090}}`.")
    return {key: value for key, value in lab.items() if key != "machines"}


def _checked_lab(lab: Any) -> LabEntry:
    return _validated(_beside_machines(lab, "The lab"), LabEntry, _LAB)


def _checked_site(site: Any) -> SiteEntry:
    return _validated(_beside_machines(site, "A site"), SiteEntry, _SITE)


def _checked_site_machine(entry: Any) -> ParticipantEntry:
    """Return an entry of a lab's machines. Raises _EntryError."""
    checked = _checked(entry)
    for key in CONNECTION:
        if key in entry:
            raise _EntryError(key, f"The lab's machines share one connection, so {key} belongs beside `machines`.")
    if "gb_per_day" in entry:
        raise _EntryError("gb_per_day", "gb_per_day is for contributors. Limit the lab with up_mbps beside `machines`.")
    if "stay_hours" in entry:
        raise _EntryError("stay_hours", "stay_hours is for contributors: the lab's machines stay. Leave it out.")
    return checked


def _checked_lab_machine(entry: Any) -> ParticipantEntry:
    checked = _checked_site_machine(entry)
    return replace(checked, name=checked.name or f"lab-{checked.gpu or 'machine'}")


def _validated[T](entry: dict[Any, Any], kind: type[T], adapter: TypeAdapter[T]) -> T:
    """Return settings as their dataclass. Raises _EntryError."""
    known = fields_of(kind)
    for key, value in entry.items():
        if key not in known:
            raise _EntryError(str(key), f"Unknown setting {quoted(key)}. Use one of: {', '.join(known)}.")
        if isinstance(value, bool) and known[key].value_type is not bool:  # it would pass as 0 or 1
            raise _EntryError(key, f"{key}={str(value).lower()} must be {known[key].allowed}.")
    try:
        return adapter.validate_python({key: _meant(key, value) for key, value in entry.items()})
    except ValidationError as error:
        key = str(error.errors()[0]["loc"][0])
        other = " For another GPU, give tflops and memory_gib in its place." if key == "gpu" else ""
        raise _EntryError(key, f"{key}={quoted(entry[key])} must be {known[key].allowed}.{other}") from None


def _checked(entry: Any) -> ParticipantEntry:
    """Return an entry. Raises _EntryError."""
    if not isinstance(entry, dict):
        raise _EntryError("", f"{quoted(entry)} is no participant. Write its settings, such as `gpu: rtx-4090`.")
    for key in ("site", "time_share", "relayed"):
        if key in entry:
            raise _EntryError(key, f"{key} needs the section `sites`, which has a list of labs with their `machines`.")
    checked = _validated(entry, ParticipantEntry, _ENTRY)
    if sum(getattr(checked, key) is not None for key in SPEEDS) != 1:
        raise _EntryError("", f"A participant needs its speed: one of {', '.join(SPEEDS)}.")
    if checked.gpu is not None and checked.device == "cpu":
        raise _EntryError("device", f"device=cpu contradicts gpu={checked.gpu}. Give a processor's speed as tflops.")
    if checked.gpus > 1 and checked.device == "cpu":
        raise _EntryError("device", f"device=cpu contradicts gpus={checked.gpus}.")
    if checked.ranks > 1 and checked.device != "cpu":
        raise _EntryError("ranks", "ranks is for device=cpu. Give the number of GPUs as gpus.")
    if checked.bus_gbps is not None and checked.gpus == 1:
        raise _EntryError("bus_gbps", "bus_gbps is the speed between the GPUs of one machine, so it needs gpus.")
    if checked.bus_gbps is not None and checked.tokens_per_s is not None:
        raise _EntryError("bus_gbps", "A measured tokens_per_s already includes the bus, so leave bus_gbps out.")
    _check_units(checked)
    if checked.gpu is not None:
        return replace(checked, memory_gib=_card_memory_gib(checked, str(entry["gpu"])))
    return replace(checked, device="gpu") if checked.gpus > 1 else checked


def _check_units(entry: ParticipantEntry) -> None:
    """Raise _EntryError for a number that no machine has."""
    for key, (largest, unit, smaller_unit) in _LARGEST.items():
        if key == "memory_gib" and entry.gpu is None and (entry.gpus > 1 or entry.device == "gpu"):
            largest = _LARGEST_CARD_GIB
        if (value := getattr(entry, key) or 0) > largest:
            meant = value / (1024 if unit == "GiB" else 1000)
            raise _EntryError(
                key, f"{key}={value:g} is in {unit}, and no machine has that. For {smaller_unit}, write {meant:.4g}."
            )


def _card_memory_gib(entry: ParticipantEntry, card_name: str) -> float | None:
    """Return the memory of each of an entry's known cards. Raises _EntryError."""
    named = memory_gib_named(card_name)
    if entry.memory_gib is None or named is None:
        return named
    # A file may give the sum of all cards. The reading that is nearer to the data sheet counts.
    is_sum = entry.memory_gib >= named * math.sqrt(entry.gpus)
    each = entry.memory_gib / entry.gpus if is_sum else entry.memory_gib
    written = f"memory_gib={entry.memory_gib:g}"
    if each > _MOST_OVER_SHEET * named:
        raise _EntryError(
            "memory_gib", f"{written} is far more than the {named:g} GiB of one {entry.gpu}. Give one GPU's, in GiB."
        )
    is_small = each < _LEAST_OF_SUM * named and each != _SMALLER_MODELS_GIB.get(str(entry.gpu))
    if is_sum and is_small:
        larger = f"{re.sub(r'-[0-9]+gb$', '', str(entry.gpu))}-{entry.memory_gib:.0f}gb"
        raise _EntryError(
            "memory_gib",
            f"{written} could be the sum of {entry.gpus} GPUs, or the memory of each. For the sum, write "
            f"`memory_gib: {each:.4g}`. For larger GPUs, write `gpu: {larger}` and leave memory_gib out.",
        )
    return each


def _meant(key: str, value: Any) -> Any:
    """Return a value as its type can read it: `1e3`, or `GeForce RTX 4090`. Raises _EntryError."""
    if key == "gpu" and value is not None:
        return gpu_named(str(value)) or value
    if not isinstance(value, str):
        return value
    try:
        if key in ("count", "gpus", "ranks", "cores"):
            return whole_number(key, value)
        if key.endswith(("_mbps", "_gbps")) or key in ("tokens_per_s", "tflops", "gb_per_day", "main_memory_gib"):
            check_point(key, value)
        return value
    except ConfigError as error:
        raise _EntryError(key, str(error)) from None


def _names(entry: ParticipantEntry) -> list[str]:
    return _numbered(entry.name or entry.gpu or "participant", entry.count)


def _numbered(name: str, count: int) -> list[str]:
    return [name] if count == 1 else [f"{name}-{number}" for number in range(1, count + 1)]


def _box(entry: ParticipantEntry) -> Box | None:
    if entry.gpus == 1:
        return None
    if entry.tokens_per_s is not None:
        return Box(entry.gpus, math.inf)
    return Box(entry.gpus, entry.bus_gbps * 1e9 / 8 if entry.bus_gbps else bus_of(entry.gpu, entry.gpus))


def _usable_gib(entry: ParticipantEntry) -> float:
    """Return the memory of each device. Data sheets and nvidia-smi state more than a process gets."""
    stated = entry.memory_gib or math.inf
    if entry.gpu is None:
        return stated
    sheet = GPUS[entry.gpu].memory_gib
    # A size in GB is up to 8 % higher than in GiB. The sizes of other models are multiples of 8.
    is_other_model = 1.08 * sheet < stated < math.inf or stated % 8 == 0
    return min(stated, usable_gib(entry.gpu, stated if is_other_model else sheet))


def _participant(
    entry: ParticipantEntry, name: str, flops_per_s: Callable[[float], float], bf16: bool
) -> PlannedParticipant:
    memory = _usable_gib(entry) * entry.gpus
    if entry.gpu is not None:
        flops = training_flops(entry.gpu, bf16=bf16) * entry.gpus
    elif entry.tflops is not None:
        flops = entry.tflops * 1e12 * entry.gpus * entry.ranks
    else:
        assert entry.tokens_per_s is not None
        flops = flops_per_s(entry.tokens_per_s)
    allowed_mbps = entry.gb_per_day * 8e3 / (24 * HOUR_S)
    up_mbps = min(filter(None, (entry.up_mbps, allowed_mbps)), default=0.0)
    connection = HomeConnection.of_mbps(up_mbps, entry.down_mbps, entry.round_trip_ms / 2)
    found = PlannedParticipant(
        name,
        flops,
        memory * 2**30,
        connection,
        machine_memory=(entry.main_memory_gib or math.inf) * 2**30,
        stay_s=entry.stay_hours * HOUR_S,
        box=_box(entry),
        free_cores=cores_beside(entry.gpus, entry.cores),
    )
    if entry.gpu is None:
        if entry.device == "gpu" or (entry.device is None and flops >= FASTEST_CPU):
            return replace(found, on_gpu=True)
        return replace(found, memory=min(found.memory, found.machine_memory))
    gpu = GPUS[entry.gpu]
    return replace(
        found,
        on_gpu=True,
        has_bf16=gpu.has_bf16,
        memory_bytes_per_s=1e9 * gpu.gb_per_s * entry.gpus,
        card=card_of(entry.gpu, entry.gpus, bf16=bf16),
    )
