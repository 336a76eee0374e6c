"""The actions of `tessera trustee` that are about a club's people: making, answering and withdrawing requests."""

from __future__ import annotations

import argparse
from collections.abc import Callable

from rich.console import Console

from orchestrator.config.run_config import ConfigError
from orchestrator.hosting.folder.club_folder import ClubFolder, club_named
from orchestrator.hosting.folder.start import printable
from orchestrator.hosting.log.club_log import upgrade_sentence
from orchestrator.hosting.people.consents import open_questions
from orchestrator.hosting.people.governance import Governance, Question, ask, request_lines
from orchestrator.run.local.join_lock import running_join
from orchestrator.trustee.command import trustee_command


def club_rules_command(options: argparse.Namespace, console: Console) -> int:
    """Run an action of `tessera trustee`, and return the exit code. Raises ValueError, OSError."""

    def say(line: str) -> None:  # names in a store are anybody's
        console.print(printable(line), markup=False, highlight=False, emoji=False, soft_wrap=True)

    if options.action in ("join", "remove", "rule", "forget"):
        return _propose(options, say)
    if options.action == "refuse":
        return _refuse(options, say)
    if options.action == "withdraw":
        return _withdraw(options, say)
    if options.action != "approve" or options.key or options.allow_unproven:
        return trustee_command(options, console)
    code = options.request.strip().lower()
    questions = _questions(options, code)
    if not questions:
        return trustee_command(options, console)
    agreed = [ask(question, console, is_confirmed=bool(code)) for question in questions]
    return 0 if any(agreed) else 1


def _questions(options: argparse.Namespace, code: str) -> list[Question]:
    if options.name or options.stage is not None:
        if not (options.name and code and options.stage is not None):
            raise ConfigError("To admit somebody in advance, give her --name, her --stage, and her code as --request.")
        return [Governance(club_named(options.club)).in_advance(options.name, code, options.stage)]
    found = [one for club in ClubFolder.all(options.club) for one in open_questions(club) if code in ("", one.code)]
    if code and len(found) > 1:
        raise ConfigError(f"Several requests have the code {code}. Choose one with --club, or with --name and --stage.")
    return found


def _propose(options: argparse.Namespace, say: Callable[[str], None]) -> int:
    club = club_named(options.club)
    rules = Governance(club)
    if options.action == "join":
        proposal = rules.with_own_trustee()
    elif options.action == "forget":
        proposal = rules.without_version(options.number)
    else:
        proposal = rules.without(options.name) if options.action == "remove" else rules.with_rule(options.rule)
    missing = rules.propose(proposal)
    say(" ".join(["You propose:", *request_lines(rules.log.state, rules.intention_of(proposal))]))
    if missing:
        say(f"It needs {missing} more of the trustees to run `tessera trustee approve`. Its code is {proposal.code}.")
    if outdated := rules.log.outdated():
        say(upgrade_sentence(outdated))
    return _sent(club, say)


def _refuse(options: argparse.Namespace, say: Callable[[str], None]) -> int:
    code = options.code.strip().lower()
    found = [(club, one) for club in ClubFolder.all(options.club) for one in open_questions(club) if one.code == code]
    if len(found) != 1 or (refuse := found[0][1].refuse) is None:
        raise ConfigError(
            f"No one request that you can refuse has the code {code[:40]}. `tessera trustee approve` shows all."
        )
    refuse()
    say(f"Refused: {found[0][1].lines[0]}")
    return _sent(found[0][0], say)


def _withdraw(options: argparse.Namespace, say: Callable[[str], None]) -> int:
    club = club_named(options.club)
    rules = Governance(club)
    own = [one for one in rules.own_requests() if options.code.strip().lower() in ("", one.code)]
    if len(own) != 1:
        codes = ", ".join(one.code for one in rules.own_requests())
        raise ConfigError(f"Name one of your open requests: {codes}." if codes else "You have no open request.")
    rules.withdraw(own[0])
    say(f"Request {own[0].code} is withdrawn, unless the trustees have agreed to it already.")
    return _sent(club, say)


def _sent(club: ClubFolder, say: Callable[[str], None]) -> int:
    if running_join(club.folder) is None:
        say("The others hear of it once your own command runs again.")
    return 0
