"""`tessera verify` with a public page."""

from __future__ import annotations

import contextlib
import json
import threading
from dataclasses import replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from actors.participant.storage.state_dir import joined_folder
from actors.steps.consensus.bitmaps import to_bitmap
from actors.steps.consensus.commit_record import LocalSteps
from actors.transport.security.identity import Owner
from orchestrator.cli.main import main
from orchestrator.open_run.admission.line import PublicLine
from orchestrator.open_run.contributor.account import own_account
from orchestrator.open_run.public_page.segments import SegmentWriter, read_segment
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.open_run.public_page.open_run import OpenRun


@pytest.fixture
def page(run):
    run.train(4)
    run.publish()
    return run.page


def verify(capsys, *arguments):
    code = main(["verify", *map(str, arguments), "--json"])
    return code, json.loads(capsys.readouterr().out)


def line_of(owner):
    return PublicLine.signed(owner, "open", 1, ("127.0.0.1:7480",)).encode()


class WithoutListings(SimpleHTTPRequestHandler):
    def list_directory(self, path):
        self.send_error(403)

    def log_message(self, *arguments):
        pass


def test_all_rows_are_checked_over_http(run, page, capsys):
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(WithoutListings, directory=page.parent)) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/page/index.html#join"
        try:
            code, found = verify(capsys, url, "--all", "--line", f"tessera join {line_of(run.owner)}")
        finally:
            server.shutdown()
    assert (code, found["owner_checked"], found["rows_verified"], found["problems"]) == (0, True, 3, [])
    assert [(row["name"], row["tokens"]) for row in found["rows"]] == [("Ada", 800), ("Ben", 400), ("founders", 2000)]


@pytest.mark.parametrize(
    ("file", "old", "new", "said"),
    [
        ("run.json", '"tokens":400', '"tokens":40', "its tokens is 40 in run.json, and 400 by the records"),
        ("index.html", '"rank">2<', '"rank">9<', "its rank is 9 in index.html, and 2 by the records"),
        ("run.json", "b" * 16, "c" * 16, "run.json lacks it"),
    ],
)
def test_an_altered_row_is_named(page, capsys, file, old, new, said):
    (page / file).write_text((page / file).read_text().replace(old, new))
    assert main(["verify", str(page), "--name", "ben"]) == 1
    assert f"Wrong: Ben ({'b' * 16}): {said}." in capsys.readouterr().out
    assert main(["verify", str(page), "--name", "Ada"]) == 0


def test_altered_records_prove_no_row(page, capsys):
    [segment] = page.glob("records/*.jsonl")
    *earlier, last = read_segment(segment.read_bytes())
    forged = SegmentWriter()
    record = replace(last.decision.record, tokens=4000)
    for proven in (*earlier, replace(last, decision=replace(last.decision, record=record))):
        forged.add(proven)
    segment.write_bytes(forged.data)
    code, found = verify(capsys, page, "--all")
    assert (code, found["rows_verified"]) == (1, 0)
    assert "decision 5 is not signed by a quorum" in found["problems"][0]


def test_a_contributor_checks_its_own_row_and_the_owner_that_it_has_joined(run, tmp_path, capsys):
    account = own_account("Ada")
    joined_folder("open", "Ada").mkdir(parents=True)
    (account.identity.folder / "machines" / run.owner_key[:16]).mkdir(parents=True)
    with contextlib.closing(OpenRun(tmp_path / "other", account.id)) as other:
        other.train(1)
        other.publish()
    code, found = verify(capsys, other.page)
    assert code == 1
    assert "another run or owner" in found["problems"][0]
    (account.identity.folder / "machines" / other.owner_key[:16]).mkdir()
    code, found = verify(capsys, other.page)
    assert (code, found["owner_checked"], [row["account"] for row in found["rows"]]) == (0, True, [account.id])


def test_the_line_of_another_owner_is_refused(page, tmp_path, capsys):
    code, found = verify(capsys, page, "--line", line_of(Owner.create(tmp_path / "stranger")))
    assert (code, found["rows_verified"]) == (1, 0)


def test_bad_input_gets_a_sentence(run, page, capsys):
    for arguments, said in (
        ([str(page), "--name", "Nobody"], "Neither the page nor its records have work of 'Nobody'."),
        ([f"file://{page}/records"], "it has no run.json"),
        ([str(run.report), "--all"], "are for a public page"),
    ):
        assert main(["verify", *arguments]) == 2
        assert said in capsys.readouterr().err


@pytest.mark.parametrize(
    ("file", "old", "new", "said"),
    [
        ("index.html", "<tbody>", "<tbody><tr><td>1</td><td>Mallory</td></tr>", "the records have no work"),
        ("run.json", '"step":4,', '"step":54,', "claims 54 steps"),
    ],
)
def test_a_page_that_claims_more_than_its_records_is_refused(page, capsys, file, old, new, said):
    (page / file).write_text((page / file).read_text().replace(old, new))
    code, found = verify(capsys, page, "--all")
    assert code == 1
    assert said in found["problems"][0]


def test_a_flowing_round_credits_each_counted_microbatch_in_full(run, capsys):
    stages = {member.name: member.stage for member in run.newest.members}
    counted = {"door_Ada-0-0001": to_bitmap([0, 5]), "last": to_bitmap(range(6))}
    local = LocalSteps((2.0, 2.0), (0.1, 0.1), 4, counted, flows=True)
    record = commit_record(0, commit=2, tokens=400, dropped_tokens=400, stages=stages, local_steps=local)
    run.decide(step=2, record=record)
    run.publish()
    code, found = verify(capsys, run.page, "--all")
    assert (code, sorted(row["tokens"] for row in found["rows"])) == (0, [200, 600])
