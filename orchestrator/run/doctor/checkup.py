"""Runs the checks of a machine, for `tessera doctor` and before it joins, and prints what they find.

Each check yields `Finding`s. `examine` runs all of them for `tessera doctor`: first those of this machine, then those
of the network to a run's participants. The `check_before_` functions run the quick ones before a machine hosts or
joins. A `Greeter` has the certificate from a ticket, with which it can connect to participants as a joiner would.
"""

from __future__ import annotations

import dataclasses
import json
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence

from rich.console import Console
from rich.table import Table
from rich.text import Text

from actors.transport.connections.proxy import use_proxy
from actors.transport.connections.proxy_url import means_no_proxy
from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.doctor.device_proof import check_own_devices
from orchestrator.run.doctor.finding import Finding, Level
from orchestrator.run.doctor.greeting import Greeter, greet_all
from orchestrator.run.doctor.line import check_line
from orchestrator.run.doctor.machine import (
    check_devices,
    check_folders,
    check_memory,
    check_open_files,
    check_packages,
    check_processor,
    check_proxy,
    check_proxy_variables,
    check_ray_token,
    check_route,
    check_shared_memory,
    check_wsl,
)
from orchestrator.run.doctor.path import check_path, check_speed, measure_speed, observe
from orchestrator.run.doctor.reachability import check_participant, invited_greeter, other_addresses, reachable
from sharding.extensions import Hook

_WITHOUT_PARTICIPANTS: Hook[Callable[[RunConfig, Sequence[str], Greeter], Iterable[Finding]]] = Hook(
    "orchestrator", "checkup_hooks", "without_participants"
)
"""Finds what else is at the addresses of a ticket that no participant has accepted."""
COLOURS = {Level.GOOD: "green", Level.WARNING: "yellow", Level.PROBLEM: "bold red"}


def examine(
    config: RunConfig, addresses: Sequence[str], greeter: Greeter | None = None, measured: Sequence[str] = ()
) -> Iterator[Finding]:
    """Yield what is found, one check after the other. Raises ConfigError for an invitation that cannot be read.

    Without a `greeter`, the machine has no ticket, and only sees who answers at each address. With one, it also learns
    whether the participants accept the ticket, and checks the path to those that do. See `show_findings`.
    """
    use_proxy(config.mesh.proxy)
    yield from check_packages()
    yield from check_devices()
    yield from check_wsl()
    yield from check_processor()
    yield from check_memory()
    yield from check_shared_memory(config)
    yield from check_open_files()
    yield from check_folders(config)
    yield from check_route()
    yield from check_proxy(connects=True)
    yield from check_ray_token(config.ray.address)
    known = list(dict.fromkeys([*other_addresses(config), *addresses]))
    if greeter is None:
        for address in known:
            for finding in check_participant(address):
                yield finding
                if finding.level is Level.GOOD and address in addresses:
                    yield from check_line(invited_greeter(config), address)
        return
    greeted = greet_all(greeter, known)
    accepting = [finding.about for finding in greeted if finding.level is Level.GOOD]
    for finding in greeted:  # one participant is enough to join
        is_dispensable = accepting and finding.about not in accepting
        yield dataclasses.replace(finding, level=Level.WARNING) if is_dispensable else finding
    if not accepting:
        for explain in _WITHOUT_PARTICIPANTS.all():
            yield from explain(config, known, greeter)
    else:
        yield from check_path(observe(greeter, accepting))
        yield from check_speed(measure_speed(greeter, accepting))
        with reachable(config, greeter, accepting) as (_, finding):
            yield finding
    for address in accepting:
        if address in measured:
            yield from check_line(greeter, address)


def warn_of_unused_proxies(setting: str) -> None:
    """Write a line to the standard error for each proxy variable that is ignored. `setting` is that of `mesh.proxy`."""
    if means_no_proxy(setting):
        return
    for finding in check_proxy_variables():
        sys.stderr.write(f"tessera: warning: {finding.text}. {finding.remedy}.\n")


def check_before_hosting(config: RunConfig, console: Console) -> None:
    """Print what Windows has to allow for the host's ports. Raises ConfigError for a wrong GPU."""
    for finding in _check_windows(config):
        if finding.level is not Level.GOOD:
            _say(finding, console)
    check_own_devices(config, console)


def check_before_joining(config: RunConfig, console: Console) -> None:
    """Do the quick checks, and print what is wrong. Raises ConfigError for an unusable folder or a wrong GPU."""
    windows = _check_windows(config)
    for finding in (*check_packages(), *windows, *check_memory(), *check_shared_memory(config), *check_open_files()):
        if finding.level is not Level.GOOD:
            _say(finding, console)
    for finding in check_folders(config):
        if finding.level is Level.PROBLEM:
            raise ConfigError(f"This machine cannot join: {finding.text}. {finding.remedy}.")
    check_own_devices(config, console)


def show_connection(greeter: Greeter, accepting: Sequence[str], console: Console) -> None:
    """Measure clock, router and rates against the participants at these addresses; print rates and warnings."""
    speed = measure_speed(greeter, accepting)
    rates = check_speed(dataclasses.replace(speed, loss=None)) if speed else ()  # the test itself causes some loss
    for finding in (*check_path(observe(greeter, accepting)), *rates):
        if finding.level is not Level.GOOD or finding.about == "rates":
            _say(finding, console)


def _say(finding: Finding, console: Console) -> None:
    if finding.remedy:
        console.print(f"Warning ({finding.about}): {finding.text}. {finding.remedy}.")
    else:
        console.print(f"{finding.about.title()}: {finding.text}.")


def show_findings(
    config: RunConfig,
    addresses: Sequence[str],
    greeter: Greeter | None = None,
    *,
    as_json: bool,
    console: Console,
    measured: Sequence[str] = (),
    further: Iterable[Finding] = (),
) -> int:
    """Print what is found; return 1 if there is a problem, else 0.

    Args:
        config: settings of the run; the defaults for none.
        addresses: `host:port` of participants to reach.
        greeter: whoever has a ticket, to ask the participants of its run whether they accept it.
        as_json: print JSON instead of a table.
        console: for the table.
        measured: with a ticket, those of the addresses to which the bandwidth is measured. Without one, all are.
        further: findings of the caller's own checks, which come last.
    """
    findings = [*examine(config, addresses, greeter, measured), *further]
    if as_json:
        sys.stdout.write(json.dumps([dataclasses.asdict(finding) for finding in findings], indent=1) + "\n")
    else:
        table = Table.grid(padding=(0, 2))
        for finding in findings:
            text = Text.assemble(finding.text, (f"\n{finding.remedy}." if finding.remedy else "", "dim"))
            table.add_row(Text(finding.level.value, COLOURS[finding.level]), finding.about, text)
        console.print(table)
    return int(any(finding.level is Level.PROBLEM for finding in findings))


def _check_windows(config: RunConfig) -> Iterator[Finding]:
    return check_wsl(lan=any(extension.opens_to_home_network(config) for extension in CONFIG_EXTENSIONS.all()))
