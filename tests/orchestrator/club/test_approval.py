"""A lab's approval covers what will be trained, and checks the lab's copy of the corpus before any job."""

from __future__ import annotations

import io
import re
import shutil
from dataclasses import replace

import pytest
from tokenizers import ByteLevelBPETokenizer

from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.stored_state import is_unconfirmed, keep_notice, standing_of
from orchestrator.club.formats.approval import approval_code
from orchestrator.club.formats.approval_files import APPROVED
from orchestrator.club.life import events as life
from orchestrator.club.life.guest_life import GuestLife
from orchestrator.environment.output.console import PlainConsole
from orchestrator.tickets.joining.ticket_config import with_corpus_if_there
from tests.orchestrator.club.labs import CPU, FOUNDING, code_in, is_ready, write_plans
from tests.sharding.pretrained.models import save_model

pytestmark = pytest.mark.slow
THREE = {"A": [CPU], "B": [CPU], "C": [CPU]}


def job_hears(labs, box, notice=None):
    """Let a job of a box hear the host's notice, and return whether it would train on it."""
    folder = labs.box(box)
    notice = notice or labs.notice("A")
    labs.at("A")
    answer = life.Answer("relay", notice, notice.signed(Training.find("labs").owner()), "")
    guest = GuestLife()
    effects = guest.handle(0.0, life.Inspected(standing_of(folder, folder / box, labs.notice(box))))
    while True:
        effect = effects.pop(0)
        standing = standing_of(folder, folder / box, labs.notice(box))
        match effect:
            case life.Keep(kept, signed):
                keep_notice(folder, folder / box, kept, signed)
            case life.Inspect():
                effects += guest.handle(0.0, life.Inspected(standing))
            case life.Ask():
                effects += guest.handle(0.0, life.Answered((answer,), standing))
            case life.StartRun() | life.Confirm():
                return isinstance(effect, life.StartRun)


def write_other(labs):
    (labs.mail / "other").write_text((labs.mail / "corpus.txt").read_text() + "One more line.\n")


def test_an_approval_shows_what_is_trained_and_no_job_trains_on_anything_else(labs):
    codes = {code_in(labs.found(THREE))}
    write_other(labs)
    assert job_hears(labs, "B")
    changes = {
        "train.steps=30 optimizer.lr=0.01 data.source=other": "optimizer.lr from 0.003 to 0.01",
        "data.source=corpus.txt": "the corpus",
        "optimizer.beta2=0.5": "optimizer.beta2 from 0.95 to 0.5",
        "optimizer.schedule=wsd": "optimizer.schedule from cosine to wsd",
        "model.rope_theta=500.0": "model.rope_theta from 10000.0 to 500.0",
        "train.seed=7": "train.seed from 0 to 7",
    }
    for change, named in changes.items():
        printed = labs.run("A", "host", "--found", *change.split())
        assert "approve again" in printed and code_in(printed) not in codes
        codes.add(code_in(printed))
        assert not job_hears(labs, "B") and not job_hears(labs, "B")
        shown = labs.run("B", "join", "--approve", FOUNDING, code=1)
        assert named in shown.partition("Changed since")[2] and code_in(shown) == code_in(printed)
        assert all(word in shown for word in change.replace("data.source=", "").split()), shown
        assert f"fingerprint {labs.notice('A').data.fingerprint}" in shown and "model.num_layers=6" in shown
        labs.run("B", "join", "--approve", FOUNDING, "--code", code_in(shown))
        assert job_hears(labs, "B")


def test_a_lab_needs_a_copy_of_the_hosts_model_before_it_approves(labs):
    model = save_model(labs.mail / "base", "smollm2", num_hidden_layers=3, vocab_size=320)
    write_plans(labs.mail, THREE, 3)
    run = labs.mail / "run.yaml"
    run.write_text(re.sub(r"model: .*", f"model: {{pretrained: {model}}}", run.read_text()))
    options = ["--config", "run.yaml", "--name", "A", "--relay", "127.0.0.1:1", "--sites", "sites.yml"]
    labs.run("A", "host", *options, "data.tokenizer=bytes")
    for lab in "BC":
        labs.declare(lab)
    code = code_in(labs.run("A", "host", "--found", "B.declaration", "C.declaration"))
    approve = ("join", "--approve", FOUNDING, "--code", code)
    assert "model.pretrained=./model" in labs.run("B", *approve, code=2)
    assert not job_hears(labs, "C")
    assert "model.pretrained=./model" in labs.run("C", "trustee", "approve", "--request", code, code=2)
    labs.declare("B", "model.pretrained=./nowhere")
    assert "nowhere is no folder here" in labs.run("B", *approve, code=2)
    labs.declare("B", "model.pretrained=./base")
    labs.run("B", *approve)
    assert labs.job_config("B").model.pretrained == str(model)


def test_a_moved_relay_needs_no_new_approval(labs):
    code = code_in(labs.found(THREE))
    printed = labs.run("A", "host", "--found", "--relay", "127.0.0.1:2")
    assert "has nothing to do" in printed and code_in(printed) == code
    assert job_hears(labs, "B") and labs.notice("B").relays == ("127.0.0.1:2",)


def test_a_host_whose_program_takes_the_admission_needs_a_new_approval(labs, monkeypatch):
    labs.found(THREE)
    monkeypatch.setattr("orchestrator.club.host_config.first_settings", lambda _: {"checkpoint.admission": "host"})
    assert "approve again" in labs.run("A", "host", "--found") and not job_hears(labs, "B")
    assert "checkpoint.admission from trustees to host" in labs.run("B", "join", "--approve", FOUNDING, code=1)


def test_a_notice_that_denies_being_of_labs_needs_an_approval_too(labs, monkeypatch):
    labs.found(THREE)
    monkeypatch.setattr("orchestrator.club.host_config.first_settings", lambda _: {"checkpoint.admission": "host"})
    labs.run("A", "host", "--found", "optimizer.lr=0.5")
    assert not job_hears(labs, "B", replace(labs.notice("A"), labs=None))


def test_a_lab_approves_what_its_job_has_heard_of_without_the_file(labs):
    labs.found(THREE, chosen={"C": ["data.source=corpus.txt"]})
    write_other(labs)
    code = code_in(labs.run("A", "host", "--found", "data.source=other"))
    assert not job_hears(labs, "B") and not job_hears(labs, "C")
    advised = re.search(r"`tessera (trustee approve --request \S+)`", labs.run("B", "trustee", "approve", code=1))[1]
    labs.run("B", *advised.split())
    assert "is not the run's data" in labs.run("C", *advised.split(), code=2)
    labs.run("C", "join", "--approve", "labs", "--code", code, "data.source=other")
    assert job_hears(labs, "B") and job_hears(labs, "C")
    assert "nothing to approve" in labs.run("A", "join", "--approve", "labs", code=2)


def test_an_approval_of_the_last_release_covers_the_founding_that_was_stored_with_it(labs):
    labs.found(THREE)
    for lab in "BC":
        (labs.box(lab) / APPROVED).unlink()
    assert job_hears(labs, "B")
    earlier = replace(labs.notice("A"), level=16)
    assert approval_code(earlier) == earlier.charters[0].code
    labs.run("A", "host", "--found", "optimizer.lr=0.01")
    assert not job_hears(labs, "B")
    assert "optimizer.lr from 0.003 to 0.01" in labs.run("C", "join", "--approve", FOUNDING, code=1)


def test_a_damaged_approval_is_asked_for_again(labs):
    code = code_in(labs.found(THREE))
    (labs.box("B") / APPROVED).write_bytes(b"\0\0")
    assert not job_hears(labs, "B")
    labs.run("B", "join", "--approve", FOUNDING, "--code", code)
    assert job_hears(labs, "B")


def test_a_continuation_needs_an_approval_only_for_another_corpus_or_optimizer(labs):
    labs.found(THREE)
    first = labs.notice("B")

    def waits(data=first.data, **settings):
        later = {"train.steps": 16, "optimizer.schedule_start": 6, "checkpoint.resume_commit": 6}
        later |= {key.replace("__", "."): value for key, value in settings.items()}
        return is_unconfirmed(labs.box("B"), replace(first, version=2, data=data, settings=first.settings | later))

    assert not waits() and not waits(serve__only=True, optimizer__lr=1.0)
    assert waits(optimizer__lr=0.01) and waits(train__num_microbatches=64)
    assert waits(codec__forward="int4") and waits(codec__overrides=[{"name": "int8"}]) and waits(train__dpo_beta=0.5)
    assert not waits(codec__calibration_steps=[6]) and not waits(train__validate_every=7)
    assert waits(replace(first.data, fingerprint="0" * 32))


def test_a_labs_copy_of_the_corpus_is_checked_on_its_login_node(labs):
    labs.invite(THREE)
    write_other(labs)
    assert "/no/such/folder" in labs.declare("B", "data.source=/no/such/folder", code=2)
    assert not (labs.mail / "B.declaration").exists()
    assert "/no/such/folder" in labs.run("A", "host", "--sites", "sites.yml", "data.source=/no/such/folder", code=2)
    for lab in "BC":
        labs.declare(lab, "data.source=other")
    approve = ["join", "--approve", FOUNDING, "--code"]
    approve.append(code_in(labs.run("A", "host", "--found", "B.declaration", "C.declaration")))
    refusal = labs.run("B", *approve, code=2)
    assert "the documents differ" in refusal and "add data.source=" in refusal and labs.notice("B") is None

    shutil.copy(labs.mail / "corpus.txt", labs.mail / "copy.txt")
    assert "has the run's fingerprint" in labs.run("B", *approve, "data.source=copy.txt")
    assert labs.job_config("B").data.source == str(labs.mail / "copy.txt") and is_ready(labs, "B")
    assert "named no copy" in labs.run("C", *approve, "data.source=none")
    assert labs.job_config("C").data.source == "none" and is_ready(labs, "C")
    (labs.mail / "copy.txt").unlink()
    assert "copy.txt" in labs.run("B", *approve, code=2)


def test_a_lab_that_lacks_the_hosts_tokenizer_is_told_to_name_it(labs):
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(["Lab has cards on day"] * 9, show_progress=False, special_tokens=["<|endoftext|>"])
    tokenizer.save(str(labs.mail / "tokenizer.json"))
    labs.invite(THREE, "data.tokenizer=tokenizer.json")
    for lab in "BC":
        labs.declare(lab, "data.source=corpus.txt")
    approve = ["join", "--approve", FOUNDING, "--code"]
    approve.append(code_in(labs.run("A", "host", "--found", "B.declaration", "C.declaration")))
    assert "Add data.tokenizer=" in labs.run("B", *approve, code=2)
    assert "has the run's fingerprint" in labs.run("B", *approve, "data.tokenizer=tokenizer.json")


@pytest.mark.parametrize("declared", [[], ["data.validation=other"]], ids=["none", "another"])
def test_a_lab_that_lacks_the_hosts_validation_file_is_told_to_name_it(labs, declared):
    (labs.mail / "held.txt").write_text("Some text to validate on. " * 99)
    labs.invite(THREE, "data.validation=held.txt")
    write_other(labs)
    for lab in "BC":
        labs.declare(lab, "data.source=corpus.txt", *declared)
    approve = ["join", "--approve", FOUNDING, "--code"]
    approve.append(code_in(labs.run("A", "host", "--found", "B.declaration", "C.declaration")))
    refusal = labs.run("B", *approve, code=2)
    assert "Add data.validation=" in refusal and "holdout" not in refusal and "Copy the corpus again" not in refusal
    assert "has the run's fingerprint" in labs.run("B", *approve, "data.validation=held.txt")
    assert labs.job_config("B").data.validation == str(labs.mail / "held.txt")

    approve[-1] = code_in(labs.run("A", "host", "--found", "data.validation="))
    assert "without a path" in labs.run("B", *approve, code=2)
    assert "has the run's fingerprint" in labs.run("B", *approve, "data.validation=")


def test_a_lab_with_one_source_is_told_of_the_hosts_mix(labs):
    mix = "data.mix=[{source: corpus.txt, weight: 3}, {source: second.txt}]"
    (labs.mail / "second.txt").write_text("A second source. " * 999)
    labs.invite(THREE, "data.source=stdlib", mix)
    for lab in "BC":
        labs.declare(lab, "data.source=corpus.txt")
    approve = ["join", "--approve", FOUNDING, "--code"]
    approve.append(code_in(labs.run("A", "host", "--found", "B.declaration", "C.declaration")))
    assert "add data.mix=" in labs.run("B", *approve, code=2)
    assert "weights of data.mix" in labs.run("B", *approve, mix.replace("3", "2"), code=2)
    assert "has the run's fingerprint" in labs.run("B", *approve, mix)
    assert "named no copy" in labs.run("C", *approve, "data.source=none")


def test_a_copy_that_lacks_its_shards_is_refused_at_the_declaration(labs):
    labs.invite(THREE)
    labs.run("A", "tokenize", "corpus.txt", "shards")
    labs.declare("B", "data.source=shards")
    (labs.mail / "shards" / "shard-00000.tokens").unlink()
    assert "shard-00000.tokens" in labs.declare("B", "data.source=shards", code=2)


def test_a_job_whose_copy_has_changed_since_the_approval_says_where_it_gets_its_tokens(labs):
    labs.found(THREE, chosen={"B": ["data.source=corpus.txt"]})
    (labs.mail / "corpus.txt").write_text("Another text. " * 999)
    log = io.StringIO()
    assert with_corpus_if_there(labs.job_config("B"), PlainConsole(file=log)).data.source == "none"
    assert "from those who have the data" in log.getvalue() and "Offer the file" not in log.getvalue()
