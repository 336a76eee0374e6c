"""Lists the modules that declare commands, and loads those that this copy of Tessera has.

`parser.py` builds the command line from their functions `declare` and `extend`.
"""

from __future__ import annotations

from functools import cache
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from types import ModuleType
from typing import Any

COMMAND_MODULES = (
    "orchestrator.cli.commands.checkpoints",
    "orchestrator.cli.commands.data",
    "orchestrator.cli.commands.doctor",
    "orchestrator.tickets.commands.doctor",
    "orchestrator.cli.commands.export",
    "orchestrator.tickets.commands.invite",
    "orchestrator.tickets.commands.join",
    "orchestrator.tickets.commands.owner",
    "orchestrator.cli.commands.members",
    "orchestrator.cli.commands.quickstart",
    "orchestrator.audit.commands.records",
    "orchestrator.cli.commands.set",
    "orchestrator.cli.commands.setup",
    "orchestrator.slurm.commands.slurm",
    "orchestrator.cli.commands.status",
    "orchestrator.cli.commands.stop",
    "orchestrator.tickets.commands.ticket",
    "orchestrator.cli.commands.tokenize",
    "orchestrator.cli.commands.torch_import",
    "orchestrator.cli.commands.train",
    "orchestrator.trustees.commands.trustee",
    "orchestrator.club.commands.backup",
    "orchestrator.club.commands.contribute",
    "orchestrator.club.commands.host",
    "orchestrator.club.commands.join",
    "orchestrator.club.commands.operate",
    "orchestrator.club.commands.relay",
    "orchestrator.club.commands.trustee",
    "orchestrator.club.commands.versions",
    "orchestrator.inference.commands.eval",
    "orchestrator.inference.commands.generate",
    "orchestrator.inference.commands.serve",
    "orchestrator.open_run.commands.demo",
    "orchestrator.open_run.commands.public_line",
    "orchestrator.open_run.commands.public_page",
    "orchestrator.planning.commands.plan",
)
"""The modules declare their commands in this order. A command must come before any that adds a subcommand to it."""


def offered_by_commands(name: str) -> list[Any]:
    """Return the function or constant of this name from each module that has one."""
    return [getattr(module, name) for module in _present() if hasattr(module, name)]


@cache
def _present() -> list[ModuleType]:
    """Import the command modules, except those of an extension whose folder has been removed."""
    folders = {package.name for package in iter_modules([str(Path(__file__).parents[1])])}
    return [import_module(name) for name in COMMAND_MODULES if name.split(".")[1] in folders]
