"""The `tessera` command: reads its arguments and runs one subcommand."""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from rich.console import Console

from actors.interface.errors import problem
from orchestrator.cli.arguments import argument_parser, parse_arguments
from orchestrator.cli.completion import complete, shell_script
from orchestrator.output.standard_streams import standard_console
from orchestrator.run.participants.pasted_ticket import packed_tickets, with_clean_ticket

RENAMED = {"drop": "remove-voters"}
"""Subcommands of earlier versions -> their names. An old name works, with a warning."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a subcommand and return its exit code. A user's mistake is one sentence on standard error, and code 2.

    Ctrl+C is code 130. An output that cannot be written changes no exit code.
    """
    if "_ARGCOMPLETE" in os.environ:  # set by a shell that asks for completions
        complete(argument_parser())
    given = list(sys.argv[1:] if arguments is None else arguments)
    with standard_console() as console:
        try:
            if given and given[0] in RENAMED:
                sys.stderr.write(f"tessera: warning: `{given[0]}` is now called `tessera {RENAMED[given[0]]}`.\n")
                given[0] = RENAMED[given[0]]
            if given[:1] in (["join"], ["doctor"]):
                given[1:] = with_clean_ticket(given[1:])
            elif packed_tickets(" ".join(given)):  # any other message would repeat it
                sys.stderr.write("tessera: A ticket is for `tessera join` or `tessera doctor` only.\n")
                return 2
            options = parse_arguments(given)
            return _run(options, shlex.join(["tessera", *given]), console)
        except Exception as error:
            if (sentence := problem(error)) is None:
                raise
            sys.stderr.write(f"tessera: {sentence}\n")
            return 2
        except KeyboardInterrupt:
            return 130


def _run(options: argparse.Namespace, command_line: str, console: Console) -> int:
    """Run the chosen subcommand. Each is imported on use: Ray must be imported after its token is set."""
    if options.command in ("export", "eval", "generate") or (options.command == "chat" and options.checkpoints):
        from orchestrator.cli.versions import choose_version

        choose_version(options)
    match options.command:
        case "versions":
            from orchestrator.cli.versions import show_versions

            return show_versions(options.run, as_json=options.json, console=console)
        case "backup" | "restore":
            from orchestrator.cli.backup import backup_command, restore_command

            return (backup_command if options.command == "backup" else restore_command)(options.file, console)
        case "init":
            return _write_run_configs(Path(options.folder), console)
        case "completion":
            sys.stdout.write(shell_script(options.shell))
            return 0
        case "config":
            from orchestrator.config.explanation import explained, markdown_page

            sys.stdout.write(markdown_page() if options.markdown else explained(options.key))
            return 0
        case "status":
            from orchestrator.cli.status import show_status

            return show_status(
                options.run,
                options.address,
                via=options.via,
                as_json=options.json,
                watch=options.watch,
                verbose=options.verbose,
                console=console,
            )
        case "stop":
            from orchestrator.cli.stop import stop_run

            return stop_run(options.run, options.address, console)
        case "leave" if options.for_good:
            from orchestrator.hosting.leaving import leave_for_good

            leave_for_good(options.run, partial(console.print, markup=False, highlight=False, soft_wrap=True))
            return 0
        case "contribute":
            from orchestrator.cli.contribute import contribute_command

            return contribute_command(options, console)
        case "leave":
            from orchestrator.cli.stop import leave_run

            return leave_run(options.run, options.names, options.address, console)
        case "host" | "ticket" | "join" | "delegate" | "renew" | "revoke" | "pause" | "resume":
            from orchestrator.cli.joining.command import run_joining_command

            return run_joining_command(options, command_line, console)
        case "remove-voters" if options.after is not None:
            from orchestrator.cli.remove_voters import watch_voters

            return watch_voters(
                options.run,
                options.address,
                options.names,
                options.after,
                options.owner,
                assume_yes=options.yes,
                console=console,
            )
        case "remove-voters":
            from orchestrator.cli.remove_voters import remove_voters

            return remove_voters(
                options.run,
                options.address,
                options.names,
                options.owner,
                assume_yes=options.yes,
                console=console,
            )
        case "relay":
            from orchestrator.cli.relay import relay_command

            return relay_command(options.key, options.listen, options.port, options.up, console)
        case "pardon":
            from orchestrator.cli.pardon import pardon

            return pardon(options.run, options.name, options.address, options.owner, console)
        case "upgrade":
            from orchestrator.cli.upgrade import upgrade

            how = {"raises": options.raises, "without_absent": options.without_absent}
            return upgrade(options.run, options.address, options.owner, console, **how)
        case "checkpoints" if options.rights:
            from orchestrator.cli.checkpoints import show_rights

            return show_rights(options.url, as_json=options.json, console=console)
        case "checkpoints":
            from orchestrator.cli.checkpoints import show_checkpoints

            return show_checkpoints(options.url, verify=options.verify, as_json=options.json, console=console)
        case "eval":
            from orchestrator.evaluation.command import eval_command

            return eval_command(options, console)
        case "trustee" if options.action == "grant":
            from orchestrator.evaluation.grants import grant_command

            return grant_command(options, console)
        case "trustee":
            from orchestrator.cli.club_rules import club_rules_command

            return club_rules_command(options, console)
        case "tokenize":
            from orchestrator.cli.tokenize import tokenize_command

            return tokenize_command(options, console)
        case "export" if options.withdraw:
            from orchestrator.export.asking import withdraw_requests

            console.print(withdraw_requests(options.checkpoints), markup=False, highlight=False, soft_wrap=True)
            return 0
        case "export":
            from orchestrator.cli.export import export_command

            return export_command(options, console)
        case "generate" if options.run is not None:
            from orchestrator.cli.generate_run import generate_with_run

            return generate_with_run(options, console)
        case "generate":
            from orchestrator.cli.generate import generate_command

            return generate_command(options, console)
        case "chat":
            from orchestrator.cli.chat import chat_command

            return chat_command(options, console)
        case "keys":
            from orchestrator.cli.keys import keys_command

            return keys_command(options, console)
        case "shares":
            from orchestrator.cli.versions import club_versions, share_places
            from orchestrator.shares.command import show_shares
            from orchestrator.shares.division import read_amount

            amount = None if options.amount is None else read_amount(options.amount, options.decimals)
            return show_shares(
                share_places(options.runs, options.version),
                console,
                amount=amount,
                payees=options.payees,
                form=options.form,
                later=not (options.no_later or options.version),
                since=options.since,
                save=options.save,
                data=club_versions(options.runs[0]),
            )
        case "serve":
            from orchestrator.cli.serve import serve_command

            return serve_command(options, command_line, console)
        case "verify":
            from orchestrator.cli.versions import verified_folder
            from orchestrator.verification.command import verify_run

            return verify_run(
                verified_folder(options.run, options.version), options.owner, as_json=options.json, console=console
            )
        case _:
            from orchestrator.cli.config_commands import run_config_command

            return run_config_command(options, command_line, console)


def _write_run_configs(folder: Path, console: Console) -> int:
    from orchestrator.installation.run_configs import next_commands, write_run_configs

    write_run_configs(folder)
    lines = [f"{use}:\n  {command}" for use, command in next_commands(folder)]
    first = f"The run configs are in {folder}/. Below, my-texts/ stands for a folder with your texts.\n"
    console.print("\n".join([first, *lines]), markup=False, highlight=False, soft_wrap=True)
    return 0
