"""Pages and proofs that have only the changes of a large roster still open."""

from __future__ import annotations

import json

from pydantic import TypeAdapter

from actors.sealing.stored_proofs import StoredProof
from actors.transport.security.identity import Owner
from checkpoint import mailbox
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.open_run.public_page.folder import PageFolder
from orchestrator.open_run.public_page.summary import Summary
from orchestrator.open_run.public_page.writer import PageWriter
from orchestrator.trustees.stored_runs import StoredRuns
from tests.releases.conftest import only

pytestmark = only("many_machines")


def test_the_page_is_verified_also_after_a_writer_has_gone_on_from_its_state(release, capsys):
    assert main(["verify", "page", "--all", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert [row["tokens"] for row in found["rows"]] == [1200, 600, 3000]
    stored = TypeAdapter(Summary).validate_json((release / "page" / "run.json").read_bytes())
    assert stored.format == "tessera.page/2"
    PageWriter(PageFolder("page"), release, "open", Owner.load(release / "owner")).publish(stored)
    assert main(["verify", "page", "--all", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == found


def test_the_last_head_is_proven_with_its_whole_roster(release):
    store = Store.open("store")
    *_, last = mailbox.contents(store, mailbox.run_folder("open"), "view-")
    head = StoredProof.parse(last, allows_head=True).proven
    (run,) = StoredRuns(store).named("open")
    assert (len(head.decision.tickets), len(run.proven_decision(head).tickets)) == (0, 49)
