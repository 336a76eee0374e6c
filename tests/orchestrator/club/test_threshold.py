"""A club keeps the threshold that its founders have chosen, as far as it has trustees."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from checkpoint.format.names import CheckpointId
from checkpoint.format.seal import SealTerms
from checkpoint.sealing.format.charter import Seat
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.storage.store import Store
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.log import changes as log
from orchestrator.club.log.changes import Entry, Intention, Signature, Word
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.rules import NotReadyError, fold
from orchestrator.club.people.governance import Governance, request_lines
from orchestrator.club.people.leaving import is_sealed_for
from tests.checkpoint.support.small_checkpoint import save
from tests.orchestrator.club.homes import Machines
from tests.orchestrator.club.test_governance import opened_by, replace_lost_key, rules
from tests.orchestrator.club.test_log import HALVES, KEYS, club

NEW_BO = PrivateKey("Bo", b"b" * 64)
EVERYBODY = (*KEYS.values(), NEW_BO)
REPLACE = log.AddTrustee(str(NEW_BO.public))
ADD = log.AddTrustee(str(KEYS["Eve"].public))
REMOVE = log.Remove("Ada", "site-ada")
SUCCEED = log.SetHost("Bo", str(KEYS["Bo"].public), "new", ())


@pytest.fixture(autouse=True)
def own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def founded(count, threshold):
    state = club(count)
    seats = (*state.charter.seats, Seat("Eve", "site-eve", "ee" * 32, HALVES[:1]))
    return replace(state, charters=(replace(state.charter, threshold=threshold, seats=seats),))


def member(folder, state, written=0):
    """`written`: `checkpoint.threshold` of the training under way; None while the club serves."""
    (folder / "Olga").mkdir(exist_ok=True)
    notice = SimpleNamespace(run_id="club", serves=written is None, settings={"checkpoint.threshold": written or 0})
    place = SimpleNamespace(folder=folder / "Olga", notice=notice, url=str(folder / "store"))
    return Governance(place, ClubLog(place.folder, state, []))


def request(governance, change):
    return governance.intention_of(governance.with_changes(change))


def agreed(state, intention, keys=EVERYBODY):
    text = Signature.text(state.club, intention, Word.AGREES, state.entry)
    signatures = tuple(Signature(Word.AGREES, state.entry, str(key.public), key.sign(text).hex()) for key in keys)
    return fold(state, Entry(intention, signatures))


@pytest.mark.parametrize(
    ("count", "chosen", "changes", "thresholds"),
    [
        (3, 3, [REPLACE], [3]),
        (3, 3, [SUCCEED], [3]),
        (3, 3, [ADD, REMOVE], [3, 3]),
        (3, 3, [REMOVE, ADD], [2, 3]),
        (4, 4, [ADD, REPLACE], [4, 4]),
        (4, 3, [REMOVE], [3]),
        (5, 2, [REPLACE], [3]),
        (3, 0, [REPLACE, ADD, REMOVE], [2, 3, 2]),
    ],
)
def test_a_chosen_threshold_stays_and_the_default_is_a_majority(tmp_path, count, chosen, changes, thresholds):
    state = founded(count, chosen or count // 2 + 1)
    found = []
    for change in changes:
        before = state.charter
        state = agreed(state, request(member(tmp_path, state, chosen), change))
        assert state.charter.amends(before)
        found.append(state.charter.threshold)
    assert found == thresholds


@pytest.mark.parametrize(("written", "threshold"), [(3, 3), (0, 2)])
def test_a_club_that_serves_knows_from_its_checkpoints_whether_a_majority_was_chosen(tmp_path, written, threshold):
    state = founded(4, 3)
    charter = state.charter
    terms = SealTerms(charter.owner, "club", "club", charter.trustees, 3, (0.1, 0.4, 0.4, 0.1), 0.5)
    config = f"checkpoint: {{threshold: {written}}}"
    save(Store.open(str(tmp_path / "store")), CheckpointId(0, 1), run="club", config=config, seal=terms)
    assert agreed(state, request(member(tmp_path, state, None), REMOVE)).charter.threshold == threshold


def test_a_request_that_lowers_the_threshold_has_both_figures(tmp_path):
    state = founded(3, 3)
    said = " ".join(request_lines(state, request(member(tmp_path, state), REMOVE)))
    assert "2 of 2 keys" in said and "lowers the threshold, which was 3 of 3" in said


def test_a_request_of_an_earlier_release_keeps_its_result_and_says_what_it_costs():
    state = founded(3, 3)
    intention = Intention((REPLACE,))
    assert agreed(state, intention).charter.threshold == 2
    assert "2 of 3 keys. That lowers the threshold, which was 3 of 3" in " ".join(request_lines(state, intention))


def test_the_host_alone_sets_no_threshold():
    with pytest.raises(NotReadyError):
        agreed(founded(3, 2), Intention((log.KeepThreshold(3),)), [KEYS["owner"]])


@pytest.mark.slow
@pytest.mark.connected
def test_the_keys_are_split_again_for_the_kept_threshold(finished, capsys, monkeypatch):
    keys = opened_by(finished, "Olga", "Ada")
    monkeypatch.setattr(Governance, "_chosen_threshold", 3)
    replace_lost_key(finished, capsys)
    Machines(finished).settle()
    charter = rules(finished, "Ada").charter
    assert charter.threshold == 3 and is_sealed_for(ClubFolder.find("club"), charter)
    assert opened_by(finished, "Bo", "Ada", "Olga") == keys
    with pytest.raises(ValueError, match="3"):
        opened_by(finished, "Bo", "Ada")
