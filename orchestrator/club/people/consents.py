"""All that waits for one member's consent, whether it is about the club's people or an export."""

from __future__ import annotations

from functools import partial

from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.requests import KeyAnswer
from checkpoint.storage.store import Store
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.formats.charters import trustee_name
from orchestrator.club.people.governance import Governance, Question
from orchestrator.trustees.actions import awaits_person, open_requests
from orchestrator.trustees.consent import REFUSED, ExportRequest


def open_questions(club: ClubFolder) -> list[Question]:
    """Return what this machine's person can agree to now. Raises ValueError, OSError."""
    if not club.notice.charters:
        return []
    rules = Governance(club)
    questions = rules.questions()
    if rules.own_key is None:
        return questions
    key = rules.own_key.key
    for one in open_requests(Store.open(club.url), key.public, lambda line: None):
        if not awaits_person(one, key.public):
            continue
        is_known = str(one.recipient) in {*rules.charter.trustees, rules.charter.owner}
        name = trustee_name(rules.charters, str(one.recipient))
        who = name if is_known else f"Somebody who is no trustee, and calls herself {name},"
        versions = (version for version in club.notice.versions if version.manifest == one.manifest.digest)
        what = next((f"version {version.number}" for version in versions), f"step {one.manifest.id.commit:,}")
        lines = (
            f"{who} asks for the whole model, as of {what}. She could then pass it on to anybody.",
            f"Ask {name}, by phone, whether the code of her request is {one.request.code}.",
        )
        questions.append(Question(one.request.code, lines, partial(_approve, one, key), partial(_refuse, one, key)))
    return questions


def _approve(request: ExportRequest, key: PrivateKey) -> None:
    request.answer(request.approval(key))


def _refuse(request: ExportRequest, key: PrivateKey) -> None:
    request.answer(KeyAnswer.refusing(request.request, key, REFUSED))
