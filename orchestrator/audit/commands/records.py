"""`tessera verify` and `tessera shares` read a run's signed records."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.completion import (
    complete_run,
    complete_with,
)
from orchestrator.cli.declaring import Commands, Group
from sharding.extensions import Hook

if TYPE_CHECKING:
    from orchestrator.audit.shares.division import VersionData


_VERSION_DATA: Hook[Callable[[str], list[VersionData]]] = Hook("orchestrator", "operate.hooks", "version_data")
"""Returns whose data the versions of a run's model have learned."""


def declare(commands: Commands) -> None:
    """Declare the commands."""
    verify = commands.add(
        "verify",
        _verify,
        "Check a run's signed decisions, compare its report with them, and show who has computed what.",
        "tessera verify outputs/1217-093000-otter",
        "tessera verify report.json --owner ca.pem",
        "tessera verify https://example.org/open-8b/",
        group=Group.OPEN_RUNS,
    )
    run = verify.add_argument(
        "run", help="folder of the report, report.json, run id, or URL or folder of a public page"
    )
    complete_with(run, complete_run)
    verify.add_argument(
        "--owner", default="", metavar="FILE", help="the run owner's certificate, ca.pem (default: accept any owner)"
    )
    verify.add_argument("--json", action="store_true", help="print JSON")

    shares = commands.add(
        "shares",
        _shares,
        "Show each person's credit for training and serving, from signed records. It moves no money.",
        "tessera shares outputs/1217-093000-otter",
        "tessera shares outputs/1217-093000-otter --amount 1500 --payees payees.csv --csv",
        group=Group.OPEN_RUNS,
    )
    runs = shares.add_argument(
        "runs",
        nargs="+",
        metavar="RUN",
        help="folder or id of any run of the model, or its checkpoints; then folders with its other runs, "
        "if they are not beside that one",
    )
    complete_with(runs, complete_run)
    shares.add_argument("--amount", metavar="1500.00", help="also divide this into payouts that add up to it")
    shares.add_argument("--decimals", type=int, metavar="N", help="of the payouts (default: the amount's, at least 2)")
    shares.add_argument("--payees", default="", metavar="FILE", help="CSV with the columns participant and payee")
    shares.add_argument("--save", default="", metavar="FILE", help="keep this statement in a new file, for --since")
    shares.add_argument("--since", default="", metavar="FILE", help="count only tokens served after that statement")
    shares.add_argument("--no-later", action="store_true", help="leave out runs that have trained on from RUN")
    form = shares.add_mutually_exclusive_group()
    for name in ("csv", "json"):
        form.add_argument(f"--{name}", dest="form", action="store_const", const=name, help=f"print {name.upper()}")
    shares.set_defaults(form="text", places=None)


def _verify(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.audit.verification.verify import verify_run

    return verify_run(options.run, options.owner, as_json=options.json, console=console)


def _shares(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.audit.shares.division import read_amount
    from orchestrator.audit.shares.shares import show_shares

    return show_shares(
        options.places or options.runs,  # an extension may know where the records of these runs are
        console,
        amount=None if options.amount is None else read_amount(options.amount, options.decimals),
        payees=options.payees,
        form=options.form,
        later=not options.no_later,
        since=options.since,
        save=options.save,
        data=[version for versions_of in _VERSION_DATA.all() for version in versions_of(options.runs[0])],
    )
