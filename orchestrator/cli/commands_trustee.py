"""`tessera trustee` and its actions."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.declaring import Subcommands, above_zero, add_command


def add_commands(commands: Subcommands) -> None:
    """Declare the command with its actions."""
    key_example = "tessera trustee key ada"
    run_example = "tessera trustee run ada s3://bucket/run --owner owner.tk1..."
    approve_example = "tessera trustee approve ada s3://bucket/run"
    text = "Act as one of the people whose keys together open sealed checkpoints."
    trustee = add_command(commands, "trustee", _approve, text, key_example, run_example, approve_example)
    actions = trustee.add_subparsers(dest="action", required=True, metavar="ACTION")
    text = "Make a key unless it exists, and print its public key for checkpoint.trustees or --owner."
    key = add_command(actions, "key", _key, text, key_example, "tessera trustee key owner")
    text = "Give participants the key shares of their own layers for a resume or rollback, usually without asking."
    run = add_command(actions, "run", _run, text, run_example)
    text = "Show what waits for your consent, such as an export or a newcomer, and approve what you confirm."
    approve = add_command(
        actions, "approve", _approve, text, approve_example, "tessera trustee approve ada export.request"
    )
    approve.add_argument("key", nargs="?", default="", metavar="KEY", help="default: yours in each club")
    text = "Write the requests of a waiting run to a file for trustees elsewhere, or bring their answers to it."
    ask = add_command(
        actions,
        "ask",
        _ask,
        text,
        "tessera trustee ask sealed",
        "tessera trustee ask sealed --answers keys.ada.answers",
    )
    ask.add_argument("store", metavar="STORE", help="the checkpoints, or the name of a club")
    ask.add_argument("--out", default="keys.request", metavar="FILE", help="default: keys.request")
    ask.add_argument("--answers", nargs="+", default=[], metavar="FILE", help="what `trustee run` has written")
    _add_grant(actions)
    _add_club_rules(actions, approve)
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


def _add_club_rules(actions: Subcommands, approve: argparse.ArgumentParser) -> None:
    approve.add_argument("--name", default="", help="with --stage and --request: admit this newcomer in advance")
    approve.add_argument("--stage", type=int, metavar="N", help="the stage that she may have")
    join = add_command(
        actions, "join", _join, "Ask the trustees of your club to make you one of them.", "tessera trustee join"
    )
    text = "Ask the trustees of your club to remove a person who has left, or whose key is lost."
    remove = add_command(actions, "remove", _remove, text, "tessera trustee remove Bo")
    remove.add_argument("name", metavar="NAME", help="her name in the club")
    text = "Ask the trustees of your club to change who admits newcomers."
    rule = add_command(actions, "rule", _rule, text, "tessera trustee rule trustees")
    rule.add_argument("rule", choices=("trustees", "host"), help="a new club begins with `trustees`")
    text = "Ask the trustees of your club to delete the weights of a version, to make room."
    forget = add_command(actions, "forget", _forget, text, "tessera trustee forget 3")
    forget.add_argument("number", type=int, metavar="VERSION", help="as `tessera versions` lists it")
    text = "Refuse a request that waits for your consent in a club."
    refuse = add_command(actions, "refuse", _refuse, text, "tessera trustee refuse k467-h3xt-fil7-qe7h")
    refuse.add_argument("code", metavar="CODE", help="as `tessera trustee approve` shows it")
    text = "Take back a change that you have proposed to the trustees of your club."
    withdraw = add_command(actions, "withdraw", _withdraw, text, "tessera trustee withdraw")
    withdraw.add_argument("code", nargs="?", default="", metavar="CODE", help="if you have made several")
    for action in (approve, join, remove, rule, forget, refuse, withdraw):
        action.add_argument("--club", default="", metavar="RUN", help="its run id, if this machine is in several")


def _key(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.artifacts.trustee.actions import key_command

    return key_command(options, console)


def _run(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.artifacts.trustee.actions import run_command

    return run_command(options, console)


def _ask(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.artifacts.trustee.actions import ask_command

    return ask_command(options, console)


def _approve(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.trustee_actions import approve

    return approve(options, console)


def _join(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.trustee_actions import join

    return join(options, console)


def _remove(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.trustee_actions import remove

    return remove(options, console)


def _rule(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.trustee_actions import rule

    return rule(options, console)


def _forget(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.trustee_actions import forget

    return forget(options, console)


def _refuse(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.trustee_actions import refuse

    return refuse(options, console)


def _withdraw(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.trustee_actions import withdraw

    return withdraw(options, console)


def _add_grant(actions: Subcommands) -> None:
    text = "Sign a file that allows a number of log-probabilities of a sealed model, such as for `tessera eval`."
    grant = add_command(actions, "grant", _grant, text, "tessera trustee grant club --tokens 100000")
    grant.add_argument("store", metavar="STORE", help="the checkpoints, or the name of a club")
    grant.add_argument("--tokens", required=True, type=above_zero(int), metavar="N", help="how many may be scored")
    grant.add_argument("--account", default="", metavar="NAME", help="the API key that may use it (default: none)")
    grant.add_argument("--commit", "--step", type=int, metavar="N", help="default: that which `serve` would take")
    grant.add_argument("--key", default="", metavar="KEY", help="default: yours in a club, or local ones")
    grant.add_argument("--file", default="scores.grant", metavar="FILE", help="default: scores.grant")
    grant.add_argument("--training", action="store_true", help="ask your club for a budget for telemetry.eval_tasks")


def _grant(options: argparse.Namespace, console: Console) -> int:
    if options.training:
        from orchestrator.club.operate.trustee_actions import grant_for_training

        return grant_for_training(options, console)
    from orchestrator.inference.evaluation.grants import grant_command

    return grant_command(options, console)
