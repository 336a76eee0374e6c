"""The actions of `tessera trustee` that are about a club's people: making, answering and withdrawing requests."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Callable

from rich.console import Console

from checkpoint.sealing.charter import Charter
from orchestrator.artifacts.trustee.actions import approve_command, plain_printer
from orchestrator.club.folder.club_folder import ClubFolder, club_named
from orchestrator.club.folder.stored_state import approved_terms, is_unconfirmed
from orchestrator.club.folder.wanted_scores import standing_grant
from orchestrator.club.formats.approval import approval_code
from orchestrator.club.founding.joining import check_lab_corpus
from orchestrator.club.log.changes import AllowScores, Intention
from orchestrator.club.log.run_rules import why_not_allowed
from orchestrator.club.people.consents import open_questions
from orchestrator.club.people.governance import Governance, Question, ask, request_lines, run_change_lines
from orchestrator.club.people.setting_requests import SettingRequests
from orchestrator.club.short_visits import exchange_mail, send_mail
from orchestrator.config.run_config import ConfigError


def approve(options: argparse.Namespace, console: Console) -> int:
    """Run `tessera trustee approve`. Like all actions, it returns the exit code, and raises ValueError, OSError."""
    if options.key or options.allow_unproven:
        return approve_command(options, console, _founders())
    code = options.request.strip().lower()
    questions = _questions(options, code)
    if not questions:
        return approve_command(options, console, _founders())
    for club in ClubFolder.all(options.club):
        awaits_lab = club.notice.labs is not None and is_unconfirmed(club.folder, club.notice)
        if awaits_lab and code in ("", approval_code(club.notice, approved_terms(club.folder))):
            check_lab_corpus(club.folder, club.notice, (), plain_printer(console))
    agreed = [ask(question, console, is_confirmed=bool(code)) for question in questions]
    for club in ClubFolder.all(options.club) if any(agreed) else ():
        exchange_mail(club)
    return 0 if any(agreed) else 1


def _founders() -> dict[str, str]:
    """Return the name of each club's first host, by her public key."""
    founders = {}
    with contextlib.suppress(ValueError, OSError):  # the damaged folder of another club must not stop an approval
        for club in ClubFolder.all():
            if charters := club.notice.charters:
                founders[charters[0].owner] = charters[0].host
    return founders


def _questions(options: argparse.Namespace, code: str) -> list[Question]:
    if options.name or options.stage is not None:
        if not (options.name and code and options.stage is not None):
            raise ConfigError("To admit somebody in advance, give her --name, her --stage, and her code as --request.")
        return [Governance(club_named(options.club)).in_advance(options.name, code, options.stage)]
    clubs = map(exchange_mail, ClubFolder.all(options.club))
    found = [one for club in clubs for one in open_questions(club) if code in ("", one.code)]
    if code and len({one.lines for one in found}) > 1:  # the boxes of one lab have the same questions
        raise ConfigError(f"Several requests have the code {code}. Choose one with --club, or with --name and --stage.")
    return found


def join(options: argparse.Namespace, console: Console) -> int:
    """Propose this machine's person as a trustee."""
    return _propose(options.club, Governance.with_own_trustee, console)


def remove(options: argparse.Namespace, console: Console) -> int:
    """Propose that a person is removed."""
    return _propose(options.club, lambda rules: rules.without(options.name), console)


def rule(options: argparse.Namespace, console: Console) -> int:
    """Propose who admits newcomers."""
    return _propose(options.club, lambda rules: rules.with_rule(options.rule), console)


def forget(options: argparse.Namespace, console: Console) -> int:
    """Propose that the weights of a version are deleted."""
    return _propose(options.club, lambda rules: rules.without_version(options.number), console)


def _propose(club_name: str, make: Callable[[Governance], Charter], console: Console) -> int:
    say = plain_printer(console)
    club = club_named(club_name)
    rules = Governance(club)
    proposal = make(rules)
    missing = rules.propose(proposal)
    say(" ".join(["You propose:", *request_lines(rules.log.state, rules.intention_of(proposal))]))
    if missing:
        say(f"It needs {missing} more of the trustees to run `tessera trustee approve`. Its code is {proposal.code}.")
    return send_mail(club, say)


def refuse(options: argparse.Namespace, console: Console) -> int:
    """Refuse a request that waits for this person's consent."""
    say = plain_printer(console)
    code = options.code.strip().lower()
    clubs = map(exchange_mail, ClubFolder.all(options.club))
    found = [(club, one) for club in clubs for one in open_questions(club) if one.code == code]
    if len(found) != 1 or (sign_refusal := found[0][1].refuse) is None:
        raise ConfigError(
            f"No single request that you can refuse has the code {code[:40]}. `tessera trustee approve` shows all."
        )
    sign_refusal()
    say(f"Refused: {found[0][1].lines[0]}")
    return send_mail(found[0][0], say)


def withdraw(options: argparse.Namespace, console: Console) -> int:
    """Take back a request of this person."""
    say = plain_printer(console)
    club = club_named(options.club)
    rules = Governance(club)
    own = [one for one in rules.own_requests() if options.code.strip().lower() in ("", one.code)]
    if len(own) != 1:
        codes = ", ".join(one.code for one in rules.own_requests())
        raise ConfigError(f"Name one of your open requests: {codes}." if codes else "You have no open request.")
    rules.withdraw(own[0])
    say(f"Request {own[0].code} is withdrawn, unless the trustees have agreed to it already.")
    return send_mail(club, say)


def grant_for_training(options: argparse.Namespace, console: Console) -> int:
    """Ask the trustees for another budget of scores for this machine's `telemetry.eval_tasks`."""
    say = plain_printer(console)
    club = exchange_mail(club_named(options.store))
    requests = SettingRequests(club)
    club_log = requests.log
    run = club.notice.first_timeline
    change = AllowScores(run, club.folder.name, standing_grant(club.folder, run).id, options.tokens)
    if problem := why_not_allowed(club_log.state, change):
        raise ConfigError(problem)
    intention = Intention((change,), club_log.identity.peer_id)
    club_log.ask(intention)
    say(" ".join(["You propose:", *run_change_lines(club_log.state, change), "That includes those spent so far."]))
    if missing := club_log.missing(intention):
        say(f"It needs {missing} more of the trustees to run `tessera trustee approve`. Its code is {intention.code}.")
    return send_mail(club, say)
