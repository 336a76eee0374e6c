"""`tessera invite` writes the keys, certificates and member list of a run across several sites."""

from __future__ import annotations

import argparse
import dataclasses
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group
from orchestrator.cli.shared_flags import (
    add_config_arguments,
    read_config,
)

if TYPE_CHECKING:
    from orchestrator.config.run_config import RunConfig


def declare(commands: Commands) -> None:
    """Declare the command."""
    invite = commands.add(
        "invite",
        _invite,
        "Create the keys, certificates and member list for a run across several sites.",
        "tessera invite --config run.yaml --out invitation --address 203.0.113.5:7000 --address 198.51.100.7:7000",
        group=Group.LABS,
    )
    add_config_arguments(invite)
    invite.add_argument("--out", required=True, metavar="FOLDER", help="folder to write")
    invite.add_argument(
        "--address",
        action="append",
        default=[],
        metavar="HOST:PORT",
        help="to which others connect; one for each participant",
    )
    invite.add_argument(
        "--site",
        action="append",
        default=[],
        metavar="NAME",
        help="one for each address; a site has one share of the model (default: the addresses of one host are a site)",
    )


def _invite(options: argparse.Namespace, console: Console) -> int:
    from actors.run_events.liars import too_few_voters
    from checkpoint.storage.user_folders import absolute_path
    from orchestrator.artifacts.seals.sealed_run import invitation_readers
    from orchestrator.config.job_files import check_outside_job
    from orchestrator.run.preparation.resolve import resolve_config
    from orchestrator.tickets.invitations import sealed_for_sites, write_invitation
    from orchestrator.tickets.site_groups import invitation_notes
    from tessera import runs
    from tessera.own_parts import prepared

    config = read_config("invite", options)
    check_outside_job("--out", options.out)
    if options.dry_run:
        return _dry_run(config, options.address, options.site)
    config = prepared(config, places=())
    runs.check_command("invite", config)
    folder = absolute_path(options.out, "--out")
    config = sealed_for_sites(resolve_config(config, console), folder)
    members = write_invitation(config, folder, options.address, options.site)
    for member in members:
        console.print(f"{member.name}: stage {member.stage}, {member.address}")
    if len(members) <= 3 * config.consensus.liars:
        console.print(f"Warning: {too_few_voters(config.consensus.liars, len(members))}.")
    for note in (*invitation_notes(config, members, options.site), *invitation_readers(config)):
        console.print(note)
    return 0


def _dry_run(config: RunConfig, addresses: list[str], sites: list[str]) -> int:
    from orchestrator.run.preparation.resolve import with_run_id
    from orchestrator.tickets.invitations import invited_addresses
    from orchestrator.tickets.site_groups import invited_groups
    from tessera import runs
    from tessera.dry_run import check_preparation, print_settings

    checked = with_run_id(check_preparation(config))
    runs.check_command("invite", checked)
    vocab_size = checked.model.vocab_size or 256  # the tokenizer is not read
    checked = dataclasses.replace(checked, model=dataclasses.replace(checked.model, vocab_size=vocab_size))
    invited_groups(checked, invited_addresses(checked, addresses), sites)
    return print_settings(config)
