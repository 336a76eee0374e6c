"""`tessera host`: starts this machine's part of a training, and gathers the others by ticket."""

from __future__ import annotations

import argparse
import dataclasses
import json
import os
import sys
from functools import partial

from rich.console import Console

from actors.limits.allowance import Allowance
from actors.transport.security.identity import chain_as_der
from actors.transport.security.vouchers import Voucher
from orchestrator.cli.joining.hosted_join import join_hosted
from orchestrator.cli.joining.join import How
from orchestrator.cli.joining.ticket import HOSTED
from orchestrator.config.loading import as_settings, as_yaml, given_keys, load
from orchestrator.config.run_config import RunConfig
from orchestrator.doctor.device_proof import check_own_devices
from orchestrator.hosting.folder.club_folder import club_named
from orchestrator.hosting.folder.host_record import Training
from orchestrator.hosting.host import (
    HostCommand,
    HostOptions,
    SucceededError,
    loaded_for_host,
    replace_command,
    training_of,
)
from orchestrator.hosting.life.events import RunEnded
from orchestrator.hosting.people.governance import Governance
from orchestrator.hosting.people.take_over import is_succeeded, take_over
from orchestrator.joining.background import STARTED_AGAIN, Waiting, comes_back, service_unit, start_again
from orchestrator.member_page.page import MemberPage
from orchestrator.member_page.server import RunNow
from orchestrator.output.standard_streams import finish_output
from orchestrator.run.interrupts import INTERRUPTED, end_with_terminal, sigterm_raises
from orchestrator.run.local.join_lock import only_join
from orchestrator.run.local.sleep import WorkClock
from orchestrator.run.participants.invitations import RunData
from orchestrator.run.participants.run_settings import flat
from orchestrator.run.participants.tickets import Ticket
from tessera import runs
from tessera.own_parts import prepared

OF_A_MACHINE = ("local.", "limits.", "telemetry.", "serve.listen", "serve.lan", "model.pretrained")
"""The settings of a former host that she keeps as a guest."""


def host_command(options: argparse.Namespace, command_line: str, console: Console) -> int:
    """Train and then serve, until this machine goes away; return the exit code. Raises ValueError, OSError."""
    config = loaded_for_host(lambda defaults: load(options.config, options.set, defaults=defaults))
    if options.verbose:
        config = dataclasses.replace(config, telemetry=dataclasses.replace(config.telemetry, verbose=True))
    if getattr(options, "lan", False):
        config = dataclasses.replace(config, serve=dataclasses.replace(config.serve, lan=True))
    runs.check_command("host", config)
    names = {one.name for one in dataclasses.fields(HostOptions)}
    asked = HostOptions(**{name: value for name, value in vars(options).items() if name in names})
    if getattr(options, "take_over", False) and not (options.dry_run or options.service):
        say = partial(console.print, highlight=False, markup=False, soft_wrap=True)
        take_over(prepared(config), asked.port, asked.address, asked.relay, say)
    training = training_of(config, asked)
    if options.dry_run or options.service:
        sys.stdout.write(service_unit(config.run_id) if options.service else as_yaml(config, values_of=as_settings))
        return 0
    config = prepared(config)
    folder = training.folder
    clock = WorkClock()
    by_user = STARTED_AGAIN not in os.environ
    given = given_keys(options.config, options.set) | ({"serve.lan"} if config.serve.lan else set())
    end_with_terminal()
    if is_succeeded(training):
        return _join_successor(training, config, given, command_line, console)
    if by_user and asked.changes_version:
        replace_command(config, training, asked, given, console)
    with (
        sigterm_raises(),
        only_join(folder, by_user=by_user) as note,
        MemberPage(folder, config, console, announces=by_user) as page,
    ):
        if by_user:
            check_own_devices(config, console)
        Waiting(folder, note, console).until_allowed(Allowance(config.limits, folder))
        command = HostCommand(config, training, asked, console, note, given, is_restarted=not by_user)
        try:
            with command.site() as started:
                watcher = runs.command_watcher(started, console)
                page.run_now = lambda: RunNow.of(watcher.telemetry)
                with command.watching(watcher.stop):
                    code = runs.run("host", started, command_line, console, watcher)
        except SucceededError:  # a member has shown her the notice of her successor
            finish_output(console)
            start_again()
        restarts = command.ended(RunEnded(runs.OUTCOMES[code], INTERRUPTED.is_set(), watcher.damaged))
    goes_on = restarts and not (code == 0 and config.model.block)  # such a model cannot be served
    if goes_on or comes_back(folder, runs.OUTCOMES[code], clock.awake_s, has_slept=clock.has_slept):
        finish_output(console)
        start_again()
    return code


def _join_successor(
    training: Training, config: RunConfig, given: frozenset[str], command_line: str, console: Console
) -> int:
    """Take part as a guest, with the key and the certificate that this machine has. It needs no ticket."""
    charter = Governance(club_named(training.run_id)).charter
    text = f"{charter.host} is the host of {training.run_id} now. This machine takes part as a guest."
    console.print(text, highlight=False, markup=False, soft_wrap=True)
    addresses = tuple((charter.host, address) for address in charter.contacts)
    authority = chain_as_der(training.identity().ca_path.read_bytes())
    ticket = Ticket(training.run_id, training.name, HOSTED, RunData("", 0, ""), addresses, authority, Voucher(b"", b""))
    own = ((key, value) for key, value in flat(as_settings(config)) if key in given and key.startswith(OF_A_MACHINE))
    return join_hosted(ticket, [f"{key}={json.dumps(value)}" for key, value in own], How.HERE, command_line, console)
