"""`tessera join`: turns its flags into settings, and joins a club or another run, as the ticket says."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re

from rich.console import Console

from actors.participant.storage.state_dir import joined_folders
from orchestrator.config.run_config import ConfigError
from orchestrator.config.suggestions import quoted
from orchestrator.open_run.admission.line import PublicLine, is_public_line
from orchestrator.run.doctor.checkup import warn_of_unused_proxies
from orchestrator.run.joining.background import STARTED_AGAIN
from orchestrator.run.joining.ticket_config import is_renewed
from orchestrator.run.joining.ticket_file import TICKET_FILE, read_ticket, without_secret
from orchestrator.run.local.join_lock import TakenElsewhereError
from orchestrator.run.operate.join import How, join_run
from orchestrator.run.participants.tickets import Ticket, is_ticket

JOINED_RUN = "TESSERA_JOINED_RUN"
"""The variable that tells a command without arguments which run it was in, when it has started itself again."""
_SETTING = re.compile(r"[a-z_]+\.[a-z_.]+=")


def join_command(options: argparse.Namespace, console: Console) -> int:
    """Take part until the run or the command ends, and return the exit code. Raises ConfigError."""
    given = dict(setting.partition("=")[::2] for setting in (options.ticket or "", *options.set))
    warn_of_unused_proxies(given.get("mesh.proxy", ""))
    if getattr(options, "approve", "") or getattr(options, "code", ""):
        from orchestrator.club.operate.host_arguments import approve_command

        return approve_command(options, console)
    try:
        return _join(options, console)
    except TakenElsewhereError:  # two jobs of a lab that start together may have chosen the same box
        if getattr(options, "ticket_file", "") or is_ticket(options.ticket):
            raise
        return _join(options, console)


def _join(options: argparse.Namespace, console: Console) -> int:
    limits = {"up_mbps": options.up, "gb_per_day": options.gb_per_day, "hours": options.hours}
    limits["compute_share"] = options.gpu_share
    given = [f"limits.{name}={value}" for name, value in limits.items() if value is not None]
    given += [f"mesh.contacts={json.dumps([options.address])}"] if options.address else []
    flags = {"lan": "serve.lan=true", "verbose": "telemetry.verbose=true"}
    given += [setting for flag, setting in flags.items() if getattr(options, flag, False)]
    how = How.SERVICE if options.service else How.BACKGROUND if options.background else How.HERE
    text = options.ticket
    settings = [*given, *options.set]
    name = getattr(options, "name", "")
    account = getattr(options, "account", "")
    ticket_file = getattr(options, "ticket_file", "")
    if getattr(options, "sites", ""):
        from orchestrator.club.operate.host_arguments import declare_command

        return declare_command(options, settings, console)
    if ticket_file:
        if text and ("=" not in text or is_ticket(text)):
            raise ConfigError(f"Give either a ticket or {TICKET_FILE}, and not both.")
        if text:  # argparse has taken the first setting for the ticket
            settings.insert(len(given), text)
        text = read_ticket(ticket_file)
    if _SETTING.match(text):
        settings.insert(len(given), text)
        text = ""
    if STARTED_AGAIN in os.environ:  # it stays in its run, and has stored the account: the file may be gone by now
        text = text or os.environ.get(JOINED_RUN, "")
        account = ""
    if re.match("https?://", text, re.IGNORECASE) and not is_ticket(text):
        raise ConfigError("This is the address of a page. Open it, and paste the `tessera join` command that it shows.")
    if not text or joined_folders(text):
        from orchestrator.club.folder.remembered import hosting_labs_folder, remembered_join

        if (folder := hosting_labs_folder(text)) is not None:
            from orchestrator.club.commands.host import join_without_ticket, refuse_guests_flags

            refuse_guests_flags(options, folder)
            continues = getattr(options, "continues", False)
            return join_without_ticket(folder, settings, options.command_line, console, continues=continues)
        text, settings = remembered_join(text, settings)
    if is_public_line(text):
        from orchestrator.open_run.contributor.joining import contribute

        line = PublicLine.decode(text)
        if stray := next((word for word in settings if "=" not in word), ""):
            raise ConfigError(
                f"Cannot read {quoted(stray)}. A name follows --name, and a setting is section.key=value."
            )
        os.environ[JOINED_RUN] = line.run_id
        return contribute(line, name, account, settings, how, console, options.allow_block)
    if name or account:
        raise ConfigError("--name and --account are for a public line. A ticket has its name already.")
    public = options.command_line.replace(text, "TICKET")  # users share their reports
    ticket = Ticket.decode(text, is_renewed)
    os.environ[JOINED_RUN] = f"{ticket.run_id}/{ticket.name}"
    with contextlib.suppress(OSError):
        without_secret(options.ticket)  # stored now, since the disk may be full when this command starts itself again
    if ticket.is_hosted:
        from orchestrator.club.operate.hosted_join import join_hosted

        continues = getattr(options, "continues", False)
        return join_hosted(ticket, settings, how, public, console, options.allow_block, continues=continues)
    return join_run(text, settings, how, public, console, options.allow_block)
