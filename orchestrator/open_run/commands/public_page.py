"""`tessera status` and `tessera verify` for the public page of an open run."""

from __future__ import annotations

import argparse
import contextlib
import time

from rich.console import Console

from orchestrator.cli.declaring import Commands, Handler

PAGE_INTERVAL_S = 15.0
"""The time between two looks of `status --watch`. A page is not written more often."""


def extend(commands: Commands) -> None:
    """Let both commands take a page's URL or folder in place of a run."""
    commands.wrap("status", _status)

    verify = commands["verify"]
    rows = verify.add_mutually_exclusive_group()
    rows.add_argument("--name", default="", help="of a public page, check this name or account (default: yours)")
    rows.add_argument("--all", action="store_true", help="check all of its rows")
    verify.add_argument("--line", default="", help="the public line of its owner (default: the one you joined with)")
    commands.wrap("verify", _verify)


def _status(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    from orchestrator.open_run.public_page.folder import is_page

    if not is_page(options.run):
        return otherwise(options, console)
    from orchestrator.environment.output.standard_streams import has_reader
    from orchestrator.open_run.public_page.health import page_status

    code = page_status(options.run, console, options.json)
    with contextlib.suppress(KeyboardInterrupt):
        while options.watch and has_reader(console):
            time.sleep(PAGE_INTERVAL_S)
            code = page_status(options.run, console, options.json)
    return code


def _verify(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    from orchestrator.open_run.public_page.folder import is_page

    if not is_page(options.run):
        if options.name or options.all or options.line:
            raise ValueError(f"--name, --all and --line are for a public page, and {options.run} is none.")
        return otherwise(options, console)
    from orchestrator.open_run.contributor.account import stored_account
    from orchestrator.open_run.expected_owner import expected_owner
    from orchestrator.open_run.public_page.check import verify_page

    if "version" in options and options.version:
        raise ValueError("--version is for a club, and a public page has no versions. Leave it out.")
    own = None if options.all or options.name else stored_account()
    is_owner = expected_owner(options.line, options.owner)
    account = own.id if own else ""
    return verify_page(options.run, is_owner, account=account, name=options.name, as_json=options.json, console=console)
