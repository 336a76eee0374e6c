"""`tessera trustee` is for the people whose keys together open sealed checkpoints."""

from __future__ import annotations

import argparse
from collections.abc import Callable

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group, typed_options
from sharding.extensions import Hook

_FOUNDERS: Hook[Callable[[], dict[str, str]]] = Hook("orchestrator", "operate.hooks", "founders_by_key")
"""Returns the names of the people who have begun this machine's runs, by their public keys."""


def declare(commands: Commands) -> None:
    """Declare the command with its actions."""
    key_example = "tessera trustee key ada"
    run_example = "tessera trustee run ada s3://bucket/run --owner owner.tk1..."
    approve_example = "tessera trustee approve ada s3://bucket/run"

    text = "Act as one of the people whose keys together open sealed checkpoints."
    commands.add("trustee", _approve, text, key_example, run_example, approve_example, group=Group.LABS)

    text = "Make a key unless it exists, and print its public key for checkpoint.trustees or --owner."
    key = commands.add_action("trustee key", _key, text, key_example, "tessera trustee key owner")

    text = "Give participants the key shares of their own layers for a resume or rollback, usually without asking."
    run = commands.add_action("trustee run", _run, text, run_example)

    text = "Show what waits for your consent, such as an export or a newcomer, and approve what you confirm."
    approve = commands.add_action(
        "trustee approve", _approve, text, approve_example, "tessera trustee approve ada export.request"
    )
    approve.add_argument("key", nargs="?", default="", metavar="KEY", help="default: yours in each club")

    text = "Write the requests of a waiting run to a file for trustees elsewhere, or bring their answers to it."
    ask = commands.add_action(
        "trustee ask", _ask, text, "tessera trustee ask sealed", "tessera trustee ask sealed --answers keys.ada.answers"
    )
    ask.add_argument("store", metavar="STORE", help="the checkpoints, or the name of a club")
    ask.add_argument("--out", default="keys.request", metavar="FILE", help="default: keys.request")
    ask.add_argument("--answers", nargs="+", default=[], metavar="FILE", help="what `trustee run` has written")

    for action in (key, run):
        action.add_argument("key", metavar="KEY", help="its name, or its folder with a slash; `owner` owns your runs")
    run.add_argument("stores", nargs="+", metavar="STORE", help="checkpoint.url of the run, or a file of `trustee ask`")
    run.add_argument(
        "--owner", action="append", default=[], metavar="PUBLIC_KEY", help="serve this owner's runs; may be repeated"
    )
    run.add_argument(
        "--max-share",
        type=float,
        default=0.0,
        metavar="SHARE",
        help="let one site get this share of the model without a question",
    )
    run.add_argument(
        "--allow-changes", action="store_true", help="let a resume have other trustees, threshold or --owner"
    )
    run.add_argument(
        "--min-threshold", type=int, default=0, metavar="K", help="refuse a resume that lowers the threshold below this"
    )
    run.add_argument("--once", action="store_true", help="answer the requests that are there, and end")
    approve.add_argument(
        "source", nargs="?", default="", metavar="STORE|FILE", help="the checkpoints, or a file of `export --request`"
    )
    approve.add_argument("--request", default="", metavar="CODE", help="confirm this request without a question")
    approve.add_argument("--out", default="", metavar="FILE", help="for a file: where the approval is written")
    for action in (run, approve):
        action.add_argument("--allow-unproven", action="store_true", help="also for a manifest that no run names")


def _key(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.trustees.actions import show_key

    return show_key(options.key)


def _run(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.trustees.actions import AnswerOptions, answer_requests

    return answer_requests(typed_options(AnswerOptions, options), console)


def _ask(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.trustees.actions import exchange_files

    return exchange_files(options.store, options.answers, options.out, console)


def _approve(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.trustees.actions import ApproveOptions, approve_exports

    founders = {key: name for known in _FOUNDERS.all() for key, name in known().items()}
    return approve_exports(typed_options(ApproveOptions, options), console, founders)
