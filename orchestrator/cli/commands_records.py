"""The commands that read a run's signed records: `verify` and `shares`."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.completion import complete_run, complete_with
from orchestrator.cli.declaring import Subcommands, add_command, add_version_choice


def add_commands(commands: Subcommands) -> None:
    """Declare the commands of this module."""
    _add_verify(commands)
    _add_shares(commands)


def _add_verify(commands: Subcommands) -> None:
    verify = add_command(
        commands,
        "verify",
        _verify,
        "Check a run's signed decisions, compare its report with them, and show who has computed what.",
        "tessera verify outputs/1217-093000-otter",
        "tessera verify report.json --owner ca.pem",
        "tessera verify https://example.org/open-8b/",
    )
    run = verify.add_argument(
        "run", help="folder of the report, report.json, run id, or URL or folder of a public page"
    )
    complete_with(run, complete_run)
    verify.add_argument(
        "--owner", default="", metavar="FILE", help="the run owner's certificate, ca.pem (default: accept any owner)"
    )
    add_version_choice(verify, "the newest")
    rows = verify.add_mutually_exclusive_group()
    rows.add_argument("--name", default="", help="of a public page, check this name or account (default: yours)")
    rows.add_argument("--all", action="store_true", help="check all of its rows")
    verify.add_argument("--line", default="", help="the public line of its owner (default: the one you joined with)")
    verify.add_argument("--json", action="store_true", help="print JSON")


def _verify(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.artifacts.verification.verify import verify_run
    from orchestrator.club.operate.version_choice import verified_folder
    from orchestrator.config.run_config import ConfigError
    from orchestrator.open_run.public_page.check import is_page

    if is_page(options.run):
        return _verify_page(options, console)
    if options.name or options.all or options.line:
        raise ConfigError(f"--name, --all and --line are for a public page, and {options.run} is none.")
    folder = verified_folder(options.run, options.version)
    return verify_run(folder, options.owner, as_json=options.json, console=console)


def _verify_page(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.config.run_config import ConfigError
    from orchestrator.open_run.contributor.account import stored_account
    from orchestrator.open_run.public_page.check import verify_page
    from orchestrator.open_run.public_page.expected_owner import expected_owner

    if options.version:
        raise ConfigError("--version is for a club, and a public page has no versions. Leave it out.")
    own = None if options.all or options.name else stored_account()
    is_owner = expected_owner(options.line, options.owner)
    account = own.id if own else ""
    return verify_page(options.run, is_owner, account=account, name=options.name, as_json=options.json, console=console)


def _add_shares(commands: Subcommands) -> None:
    shares = add_command(
        commands,
        "shares",
        _shares,
        "Show each person's credit for training and serving, from signed records. It moves no money.",
        "tessera shares outputs/1217-093000-otter",
        "tessera shares outputs/1217-093000-otter --amount 1500 --payees payees.csv --csv",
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
    add_version_choice(shares, "the newest, with all that have led to it")
    shares.add_argument("--no-later", action="store_true", help="leave out runs that have trained on from RUN")
    form = shares.add_mutually_exclusive_group()
    for name in ("csv", "json"):
        form.add_argument(f"--{name}", dest="form", action="store_const", const=name, help=f"print {name.upper()}")
    shares.set_defaults(form="text")


def _shares(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.artifacts.shares.division import read_amount
    from orchestrator.artifacts.shares.shares import show_shares
    from orchestrator.club.operate.version_choice import club_versions, share_places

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
