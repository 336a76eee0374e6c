"""How a club's member makes, answers and withdraws requests to its trustees.

Each function returns an exit code, and raises ValueError or OSError. `club_name` is empty for this machine's only club.
"""

from __future__ import annotations

from collections.abc import Callable

from rich.console import Console

from checkpoint.sealing.format.charter import Admission, Charter
from orchestrator.club.folder.club_folder import ClubFolder, club_named
from orchestrator.club.folder.stored_state import is_unconfirmed
from orchestrator.club.folder.wanted_scores import standing_grant
from orchestrator.club.formats.approval import approval_code
from orchestrator.club.formats.approval_files import approved_terms
from orchestrator.club.founding.joining import check_lab_corpus, check_lab_model
from orchestrator.club.log.changes import AllowScores, Intention
from orchestrator.club.log.run_rules import training_timeline, why_not_allowed
from orchestrator.club.people.consents import open_questions
from orchestrator.club.people.governance import Governance, Question, ask, request_lines, run_change_lines
from orchestrator.club.people.setting_requests import SettingRequests
from orchestrator.club.short_visits import exchange_mail, send_mail
from orchestrator.config.run_config import ConfigError
from orchestrator.trustees.actions import plain_printer


def approve(club_name: str, request: str, name: str, stage: int | None, console: Console) -> int | None:
    """Ask for consent to what waits, or give it to the request with this code. Return None if nothing waits.

    With a `name` and a `stage`, the newcomer with that code is admitted in advance.
    """
    code = request.strip().lower()
    questions = _questions(club_name, code, name, stage)
    if not questions:
        return None
    for club in ClubFolder.all(club_name):
        awaits_lab = club.notice.labs is not None and is_unconfirmed(club.folder, club.notice)
        if awaits_lab and code in ("", approval_code(club.notice, approved_terms(club.folder))):
            check_lab_model(club.folder, club.notice)
            check_lab_corpus(club.folder, club.notice, (), plain_printer(console))
    agreed = [ask(question, console, is_confirmed=bool(code)) for question in questions]
    for club in ClubFolder.all(club_name) if any(agreed) else ():
        exchange_mail(club)
    return 0 if any(agreed) else 1


def _questions(club_name: str, code: str, name: str, stage: int | None) -> list[Question]:
    if name or stage is not None:
        if not (name and code and stage is not None):
            raise ConfigError("To admit somebody in advance, give her --name, her --stage, and her code as --request.")
        return [Governance(club_named(club_name)).in_advance(name, code, stage)]
    clubs = map(exchange_mail, ClubFolder.all(club_name))
    found = [one for club in clubs for one in open_questions(club) if code in ("", one.code)]
    if code and len({one.lines for one in found}) > 1:  # the nodes of one lab have the same questions
        raise ConfigError(f"Several requests have the code {code}. Choose one with --club, or with --name and --stage.")
    return found


def join(club_name: str, console: Console) -> int:
    """Propose this machine's person as a trustee."""
    return _propose(club_name, Governance.with_own_trustee, console)


def remove(club_name: str, name: str, console: Console) -> int:
    """Propose that a person is removed."""
    return _propose(club_name, lambda rules: rules.without(name), console)


def rule(club_name: str, rule: Admission, console: Console) -> int:
    """Propose who admits newcomers."""
    return _propose(club_name, lambda rules: rules.with_rule(rule), console)


def forget(club_name: str, number: int, console: Console) -> int:
    """Propose that the weights of a version are deleted."""
    return _propose(club_name, lambda rules: rules.without_version(number), console)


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


def refuse(club_name: str, code: str, console: Console) -> int:
    """Refuse a request that waits for this person's consent."""
    say = plain_printer(console)
    code = code.strip().lower()
    clubs = map(exchange_mail, ClubFolder.all(club_name))
    found = [(club, one) for club in clubs for one in open_questions(club) if one.code == code]
    if len(found) != 1 or (sign_refusal := found[0][1].refuse) is None:
        raise ConfigError(
            f"No single request that you can refuse has the code {code[:40]}. `tessera trustee approve` shows all."
        )
    sign_refusal()
    say(f"Refused: {found[0][1].lines[0]}")
    return send_mail(found[0][0], say)


def withdraw(club_name: str, code: str, console: Console) -> int:
    """Take back a request of this person."""
    say = plain_printer(console)
    club = club_named(club_name)
    rules = Governance(club)
    own = [one for one in rules.own_requests() if code.strip().lower() in ("", one.code)]
    if len(own) != 1:
        codes = ", ".join(one.code for one in rules.own_requests())
        raise ConfigError(f"Name one of your open requests: {codes}." if codes else "You have no open request.")
    rules.withdraw(own[0])
    say(f"Request {own[0].code} is withdrawn, unless the trustees have agreed to it already.")
    return send_mail(club, say)


def grant_for_training(club_name: str, tokens: int, console: Console) -> int:
    """Ask the trustees for another budget of scores for this machine's `telemetry.eval_tasks`."""
    say = plain_printer(console)
    club = exchange_mail(club_named(club_name))
    requests = SettingRequests(club)
    club_log = requests.log
    run = training_timeline(club.notice)
    change = AllowScores(run, club.folder.name, standing_grant(club.folder, run).id, tokens)
    if problem := why_not_allowed(club_log.state, change):
        raise ConfigError(problem)
    intention = Intention((change,), club_log.identity.peer_id)
    club_log.ask(intention)
    say(" ".join(["You propose:", *run_change_lines(club_log.state, change), "That includes those spent so far."]))
    if missing := club_log.missing(intention):
        say(f"It needs {missing} more of the trustees to run `tessera trustee approve`. Its code is {intention.code}.")
    return send_mail(club, say)
