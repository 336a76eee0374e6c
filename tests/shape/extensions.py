"""Which folders are not the core. The test of imports and the runs without extensions both read this."""

from collections.abc import Iterable

EXTENSIONS = (
    "actors.club",
    "actors.discovery",
    "actors.inference",
    "actors.lies",
    "actors.live_source",
    "actors.nat",
    "actors.open_run",
    "actors.rounding",
    "actors.sealing",
    "actors.steps.club",
    "actors.steps.large_mesh",
    "actors.steps.local_steps",
    "actors.steps.open_run",
    "checkpoint.sealing",
    "orchestrator.audit",
    "orchestrator.club",
    "orchestrator.conversations",
    "orchestrator.inference",
    "orchestrator.ledger",
    "orchestrator.lessons",
    "orchestrator.live_source",
    "orchestrator.open_run",
    "orchestrator.planning",
    "orchestrator.preference_pairs",
    "orchestrator.readers",
    "orchestrator.slurm",
    "orchestrator.tickets",
    "orchestrator.trackers",
    "orchestrator.trustees",
    "sharding.compression",
    "sharding.custom_optimizer",
    "sharding.generation",
    "sharding.local_steps",
    "sharding.generic",
    "sharding.inspection",
)
COMMANDS = ("orchestrator.cli", *(f"{name}.commands" for name in EXTENSIONS if name.startswith("orchestrator.")))


def is_within(name: str, packages: Iterable[str]) -> bool:
    """Whether a dotted name is one of these packages, or something in one."""
    return any(f"{name}.".startswith(f"{package}.") for package in packages)
