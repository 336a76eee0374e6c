"""The actions of `tessera trustee` with which a club's members change its rules and its people."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.declaring import Commands, Handler


def extend(commands: Commands) -> None:
    """Add the actions, and the requests of clubs to `approve` and `grant`."""
    approve = commands["trustee approve"]
    commands.wrap("trustee approve", _approve)
    approve.add_argument("--name", default="", help="with --stage and --request: admit this newcomer in advance")
    approve.add_argument("--stage", type=int, metavar="N", help="the stage that she may have")

    join = commands.add_action(
        "trustee join", _join, "Ask the trustees of your club to make you one of them.", "tessera trustee join"
    )

    text = "Ask the trustees of your club to remove a person who has left, or whose key is lost."
    remove = commands.add_action("trustee remove", _remove, text, "tessera trustee remove Bo")
    remove.add_argument("name", metavar="NAME", help="her name in the club")

    text = "Ask the trustees of your club to change who admits newcomers."
    rule = commands.add_action("trustee rule", _rule, text, "tessera trustee rule trustees")
    rule.add_argument("rule", choices=("trustees", "host"), help="a new club begins with `trustees`")

    text = "Ask the trustees of your club to delete the weights of a version, to make room."
    forget = commands.add_action("trustee forget", _forget, text, "tessera trustee forget 3")
    forget.add_argument("number", type=int, metavar="VERSION", help="as `tessera versions` lists it")

    text = "Refuse a request that waits for your consent in a club."
    refuse = commands.add_action("trustee refuse", _refuse, text, "tessera trustee refuse k467-h3xt-fil7-qe7h")
    refuse.add_argument("code", metavar="CODE", help="as `tessera trustee approve` shows it")

    text = "Take back a change that you have proposed to the trustees of your club."
    withdraw = commands.add_action("trustee withdraw", _withdraw, text, "tessera trustee withdraw")
    withdraw.add_argument("code", nargs="?", default="", metavar="CODE", help="if you have made several")

    for action in (approve, join, remove, rule, forget, refuse, withdraw):
        action.add_argument("--club", default="", metavar="RUN", help="its run id, if this machine is in several")

    if "trustee grant" in commands:
        commands["trustee grant"].add_argument(
            "--training", action="store_true", help="ask your club for a budget for telemetry.eval_tasks"
        )
        commands.wrap("trustee grant", _grant)


def _approve(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    if options.key or options.allow_unproven:  # those are for an export
        return otherwise(options, console)
    from orchestrator.club.operate import trustee_actions

    code = trustee_actions.approve(options.club, options.request, options.name, options.stage, console)
    return otherwise(options, console) if code is None else code


def _grant(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    if not options.training:
        return otherwise(options, console)
    from orchestrator.club.operate import trustee_actions

    return trustee_actions.grant_for_training(options.store, options.tokens, console)


def _join(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate import trustee_actions

    return trustee_actions.join(options.club, console)


def _remove(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate import trustee_actions

    return trustee_actions.remove(options.club, options.name, console)


def _rule(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate import trustee_actions

    return trustee_actions.rule(options.club, options.rule, console)


def _forget(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate import trustee_actions

    return trustee_actions.forget(options.club, options.number, console)


def _refuse(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate import trustee_actions

    return trustee_actions.refuse(options.club, options.code, console)


def _withdraw(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate import trustee_actions

    return trustee_actions.withdraw(options.club, options.code, console)
