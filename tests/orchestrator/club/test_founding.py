"""Labs found a club by files, on login nodes. No participant starts, and nobody opens a port."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path

import pytest

from actors.participant.storage.state_dir import NOTICE
from actors.shards.memory_fit import FreeMemory
from orchestrator.club.folder.host_record import FILE
from orchestrator.club.folder.remembered import remembered_join
from orchestrator.club.formats.notice import Notice
from orchestrator.club.founding.declarations import Declaration, read_mailed
from orchestrator.club.founding.hosting import _as_hashed
from orchestrator.club.system import System
from orchestrator.config.run_config import ConfigError
from orchestrator.run.doctor.device_proof import DeviceError
from orchestrator.run.local.join_lock import only_join
from orchestrator.slurm import slurm_seats
from orchestrator.tickets.ticket import Ticket
from sharding.plan.splits import Degrees
from tests.orchestrator.club.labs import CARDS, CPU, FOUNDING, TWO_RANKS, Labs, code_in, is_ready, write_plans

pytestmark = pytest.mark.slow
STORED = Path(__file__).parent / "founding_1"
THREE = {"A": [CPU], "B": [TWO_RANKS], "C": [CPU]}
GIB = 1 << 30
MAILED = {
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "bom": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "no-break spaces": lambda text: text.replace("\n ", "\n\N{NO-BREAK SPACE}").encode(),
    "in a letter": lambda text: f"Dear all,\n\n{text}\n\n-- \nYours, {{A}}\n".encode(),
}


def cards(count, gib=23):
    return FreeMemory(256 * GIB, (gib * GIB,) * count, True)


def test_labs_take_their_steps_in_any_order_and_can_repeat_each(labs):
    assert "Begin with `tessera host --sites`" in labs.run("A", "host", "--found", code=2)
    labs.invite(THREE)
    assert "is not founded yet" in labs.run("A", "host", code=2)
    labs.declare("C")
    assert "waits for B." in labs.run("A", "host", "--found", "C.declaration")
    assert "tessera join --approve" in labs.run("C", "join", code=2)
    labs.invite(THREE)  # it keeps C's declaration
    labs.declare("B")
    code = code_in(labs.run("A", "host", "--found", "B.declaration"))
    founding = (labs.mail / FOUNDING).read_bytes()

    assert "Nothing is approved" in labs.run("B", "join", "--approve", FOUNDING, code=1)
    assert "Nothing is approved" in labs.run("B", "join", "--approve", FOUNDING, "--code", "abcd", code=2)
    assert labs.notice("B") is None
    for lab in "CB":
        labs.run(lab, "join", "--approve", FOUNDING, "--code", code)

    labs.invite(THREE)
    labs.declare("B")
    assert "has nothing to do" in labs.run("A", "host", "--found", "B.declaration", "C.declaration")
    assert "already" in labs.run("B", "join", "--approve", FOUNDING)
    assert (labs.mail / FOUNDING).read_bytes() == founding
    assert all(is_ready(labs, lab) and (labs.box(lab) / NOTICE).read_bytes() == founding for lab in THREE)
    assert "nothing to approve" in labs.run("A", "join", "--approve", FOUNDING, code=2)
    assert "declared nothing" in labs.run("D", "join", "--approve", FOUNDING, code=2)

    key = (labs.box("B") / "B" / "identity.key").read_bytes()
    others = [path for path in labs.folder.rglob("*") if path.is_file() and not path.is_relative_to(labs.folder / "B")]
    assert not any(key in path.read_bytes() for path in others)


def test_a_lab_is_told_to_name_its_corpus_and_what_it_has_declared(labs):
    assert "its own copy of the corpus, a lab adds data.source=" in labs.invite(THREE | {"C": [CPU, CPU]})
    assert "describes its machine." in labs.declare("B", "data.source=corpus.txt")
    assert "describes its 2 machines." in labs.declare("C")


def test_a_new_cut_needs_a_new_approval_and_the_old_one_cannot_come_back(labs):
    old_code = code_in(labs.found(THREE))
    (labs.mail / FOUNDING).rename(labs.mail / "old.founding")
    assert "founded with other settings" in labs.run("A", "host", "--config", "run.yaml", "train.steps=9", code=2)
    printed = labs.run("A", "host", "--found", "layout.layers_per_stage=[2,2,2]", "train.steps=9")
    assert "approve again" in printed and code_in(printed) != old_code
    labs.run("B", "join", "--approve", FOUNDING, code=1)
    labs.run("B", "join", "--approve", FOUNDING, "--code", code_in(printed))
    assert "cannot replace" in labs.run("B", "join", "--approve", "old.founding", "--code", old_code, code=2)
    assert is_ready(labs, "B") and labs.job_config("B").train.steps == 9


def test_a_founding_that_does_not_fit_says_so_and_starts_no_job(labs):
    labs.found(THREE)
    write_plans(labs.mail, THREE | {"B": ["{gpu: rtx-4090, memory_gib: 0.01}"]})
    labs.declare("B")
    assert "does not fit" in labs.run("A", "host", "--found", "B.declaration", code=2)
    assert "has not succeeded" in labs.run("A", "host", code=2)
    write_plans(labs.mail, THREE)
    labs.declare("B")
    labs.run("A", "host", "--found", "B.declaration")
    assert is_ready(labs, "A")


def test_damaged_and_foreign_files_are_refused_and_change_nothing(labs, tmp_path, monkeypatch, capsys):
    strangers = Labs(tmp_path / "strangers", monkeypatch, capsys)
    strangers.found(THREE)
    code = code_in(labs.found(THREE))
    founding = (labs.mail / FOUNDING).read_text()
    declaration = (labs.mail / "B.declaration").read_text()
    trustees = [json.loads((labs.mail / f"{lab}.declaration").read_text())["declaration"]["trustee"] for lab in "BC"]
    as_declaration = [declaration.replace('"ranks": 2', '"ranks": 3'), declaration.replace(*trustees), founding]
    as_founding = [founding.replace('"cards": 2', '"cards": 3'), declaration, (strangers.mail / FOUNDING).read_text()]
    for text in (*as_declaration, declaration[:-50], "", "[]", "{}", "[" * 100_000):
        (labs.mail / "bad").write_text(text)
        assert "Ask for it again" in labs.run("A", "host", "--found", "bad", code=2)
    for text in (*as_founding, founding[:-50], "", '{"notice": 1}'):
        (labs.mail / "bad").write_text(text)
        assert "Ask for it again" in labs.run("B", "join", "--approve", "bad", "--code", code, code=2)
    assert "cannot be read" in labs.run("A", "host", "--found", "lost", code=2)
    assert "tickets of this club" in labs.run("A", "host", "--found", str(strangers.mail / "B.declaration"), code=2)
    assert all(is_ready(labs, lab) and (labs.box(lab) / NOTICE).read_text() == founding for lab in THREE)

    labs.run("B again", "join", "--ticket-file", "B.tickets", "--sites", "sites.yml")
    assert "keys for B that are not yours" in labs.run("B again", "join", "--approve", FOUNDING, code=2)


def test_a_file_with_sites_that_cannot_found_a_club_is_refused(labs):
    def refusal(machines, *options):
        write_plans(labs.mail, machines, stages=2)
        return labs.run("A", "host", "--config", "run.yaml", "--sites", "sites.yml", *options, code=2)

    assert "Name a --relay" in refusal(THREE, "--name", "A")
    assert "Give your own lab as --name" in refusal(THREE, "--relay", "127.0.0.1:1")
    assert "all labs" in refusal({"A": [CPU, CPU]}, "--name", "A")
    assert "further node of B" in refusal({"A": [CPU], "B-2": [CPU]}, "--name", "A")
    labs.invite(THREE)
    write_plans(labs.mail, {"B": [CPU, CPU]})
    assert "tickets for only 1" in labs.declare("B", code=2)
    assert "called C" in labs.declare("C", code=2)


def test_a_founding_lets_the_trustees_admit_and_serves_only_if_asked(labs):
    shown = labs.run("A", "host", "--sites", "sites.yml", "--dry-run")
    assert "after_training: false" in shown
    asked = labs.run("A", "host", "--sites", "sites.yml", "--dry-run", "serve.after_training=true")
    assert "after_training: true" in asked
    labs.invite(THREE)
    (record,) = (labs.folder / "A").rglob(FILE)
    assert json.loads(record.read_text())["asked"]["checkpoint.admission"] == "trustees"


def test_a_job_uses_all_its_cards_and_says_if_they_do_not_fit_its_seat(labs):
    machines = {lab: [CARDS] for lab in "ABC"}
    labs.found(machines, "train.microbatch_size=8", chosen={"C": ["local.tensor_parallel=2", "local.zero_stage=3"]})
    planned = labs.notice("B").labs.seats["B"].degrees
    assert Degrees.of(labs.job_config("B", cards(4)).local) == planned and planned.cards == 4
    assert labs.job_config("B", cards(8)).local.world_size == 8
    chosen = labs.job_config("C", cards(4)).local
    assert (chosen.tensor_parallel, chosen.data_parallel, chosen.zero_stage) == (2, 2, 3)
    later = labs.job_config("B", cards(4), "local.tensor_parallel=2").local
    assert (later.tensor_parallel, later.data_parallel) == (2, 2)

    labs.run("A", "host", "--found", "local.tensor_parallel=2")
    assert labs.notice("A").labs.seats["A"].degrees.tensor_parallel == 2

    for free, words in ((cards(0), "--gpus-per-node=4"), (cards(2), "needs 4 GPUs"), (cards(4, 11), "only 11 GiB")):
        with pytest.raises(ConfigError, match=words):
            labs.job_config("B", free)
    with pytest.raises(ConfigError) as refused:
        labs.job_config("B", cards(2))
    advised = re.findall(r"local\.\w+=\d", str(refused.value))
    assert labs.job_config("B", cards(2), *advised).local.world_size == 2


def test_a_job_tries_all_its_gpus_before_it_is_present_and_a_faulty_node_is_a_failure(labs, monkeypatch):
    def broken_bus(_, config, *__, **___):
        tried.append(config.local.world_size)
        raise DeviceError("This machine does not take part, because its bus hangs.")

    tried = []
    labs.found({lab: [CARDS] for lab in "ABC"}, "train.microbatch_size=8")
    monkeypatch.setattr(System, "check_machine", broken_bus)
    monkeypatch.setattr(System, "free_memory", lambda _: cards(4))
    assert "its bus hangs" in labs.run("B", "join", code=2)
    labs.run("B", "join", "local.tensor_parallel=2", "local.data_parallel=1", code=2)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    assert "its bus hangs" in labs.run("A", "host", code=1)
    assert tried == [4, 2, 4]


def test_two_boxes_of_a_lab_hold_two_stages_within_its_share(labs):
    printed = labs.found({"A": [CPU, CPU], "B": [CPU, CPU], "C": [CPU]}, "model.num_layers=12")
    assert "--nodes=2" in printed
    notice = labs.notice("A-2")
    layers = notice.settings["layout.layers_per_stage"]
    stages = {founder.name: founder.stage for founder in notice.founders}
    assert sorted(stages.values()) == [0, 1, 2, 3, 4] and len(notice.charters[0].trustees) == 3
    assert all(layers[stages[lab]] + layers[stages[f"{lab}-2"]] <= 6 for lab in "AB")
    assert all(is_ready(labs, box) for box in stages)

    def box_of_next_job():
        return Ticket.decode(remembered_join("", [])[0]).name

    labs.at("B")
    first = box_of_next_job()
    with only_join(labs.box(first)):
        assert {first, box_of_next_job()} == {"B", "B-2"}
    labs.at("A")
    assert box_of_next_job() == "A-2"


def test_more_boxes_give_a_lab_no_more_than_its_share(labs):
    labs.found({"A": [CPU], "B": [CPU] * 4, "C": [CPU]}, "model.num_layers=12", stages=6)
    notice = labs.notice("A")
    layers = notice.settings["layout.layers_per_stage"]
    assert sum(layers[founder.stage] for founder in notice.founders if founder.name.startswith("B")) <= 6


@pytest.mark.parametrize(("node", "command"), [("0", ["host", "--verbose"]), ("1", ["join"])])
def test_the_first_node_of_a_hosts_job_hosts_and_the_others_join(monkeypatch, node, command):
    started = []
    monkeypatch.setattr(os, "environ", {slurm_seats.TICKETS: "", slurm_seats.HOSTS: "1", "SLURM_NODEID": node})
    monkeypatch.setattr(os, "execv", lambda program, arguments: started.append(arguments[4:]))
    monkeypatch.setattr(sys, "argv", ["", "--verbose"])
    slurm_seats.main()
    assert started == [command]


@pytest.mark.parametrize("change", MAILED)
@pytest.mark.parametrize("name", ["B.declaration", FOUNDING])
def test_a_file_that_mail_has_changed_is_read_as_it_was_written(tmp_path, name, change):
    written = (STORED / name).read_text().strip()
    (tmp_path / name).write_bytes(MAILED[change](written))
    assert read_mailed(tmp_path / name) == written.encode()


def test_a_stored_declaration_is_hashed_as_it_was_written_so_its_club_is_not_founded_again():
    written = (STORED / "B.declaration").read_bytes()
    hashed = json.loads(json.dumps(_as_hashed(Declaration.parse(written))))
    assert hashed == json.loads(written)["declaration"]


def test_the_first_format_of_declarations_and_foundings_is_read():
    declaration = Declaration.parse((STORED / "B.declaration").read_bytes())
    assert declaration.site.name == "B" and declaration.chosen == ("zero_stage",)
    assert [box.machine.ranks for box in declaration.boxes] == [2]
    notice = Notice.parse((STORED / FOUNDING).read_bytes(), (STORED / "authority.crt").read_bytes())
    assert notice.is_founded_in_advance and declaration.trustee in notice.charters[0].trustees
    assert notice.labs.seats["B"].cards == 2 and notice.labs.seats["B"].degrees.zero_stage == 3
