"""Labs that have trained for some steps change their minds on their login nodes. Each advised command is run."""

from __future__ import annotations

import re
import shutil
import zipfile
from dataclasses import replace

import pytest

from actors.participant.storage.state_dir import joined_folder, state_folder
from orchestrator.club.backup import remember_command
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.state_disk import place_state
from orchestrator.club.formats.notice import store_notice
from orchestrator.club.log.head import stored_head
from orchestrator.trustees.key_folder import local_keys
from tests.orchestrator.club.labs import CPU, FOUNDING, code_in
from tests.orchestrator.club.login_nodes import advised
from tests.releases.labs import job_spec, site_folder

pytestmark = pytest.mark.slow


def clubs_of(home):
    return sorted(path.name for path in site_folder(home).parents[1].iterdir())


def test_a_setting_at_the_hosts_command_founds_no_club_and_is_sent_to_the_trustees(trained):
    for setting in ("train.steps=400", "checkpoint.interval=20", "train.local_snapshot_interval=5"):
        for words in (setting, f"--name north run_id=labs {setting}"):
            refusal = trained.run("north", f"host {words}", code=2)
            assert advised(refusal, "tessera set") == f"tessera set labs {setting}"
        assert "1 more of the trustees" in trained.run("north", advised(refusal, "tessera set"))
    listed = trained.run("north", "set labs")
    assert "train.steps=400" in listed and "checkpoint.interval=20" in listed and "snapshot_interval=5" in listed
    assert "run_id: labs" in trained.run("north", "host train.steps=40 --dry-run")

    words = re.search(r"give (.*?)\. ", trained.run("north", "host --name nroth", code=2))[1]
    assert " steps: 40 " in trained.run("north", f"host {words} --dry-run")

    (trained.homes["north"] / "more.yaml").write_text("train: {steps: 400}")
    assert "Add run_id=labs" in trained.run("north", "host --config more.yaml", code=2)
    assert "run_id: club" in trained.run("north", "host --config more.yaml run_id=club --dry-run")
    assert clubs_of(trained.homes["north"]) == ["labs"]


def test_no_continuation_is_advised_for_a_setting_that_it_would_refuse(trained):
    assert "--continue" in trained.run("north", "host optimizer.beta2=0.5", code=2)
    refusal = trained.run("north", "host model.num_layers=12", code=2)
    assert "--continue" not in refusal and "another run_id" in refusal
    assert "num_layers: 12" in trained.run("north", "host model.num_layers=12 run_id=deeper --dry-run")


def test_a_setting_at_the_hosts_command_before_the_first_step_is_sent_to_the_founding(approved):
    refusal = approved.run("north", "host train.steps=400", code=2)
    assert "changes it with `tessera host --found`" in approved.run("east", "set labs train.steps=400", code=2)
    printed = approved.run("north", f"{advised(refusal, 'tessera host --found')} train.steps=400")
    assert "approve again" in printed and clubs_of(approved.homes["north"]) == ["labs"]
    founding = approved.homes["north"] / FOUNDING
    assert "train.steps from 40 to 400" in approved.run("east", f"join --approve {founding}", code=1)
    approved.run("east", f"join --approve {founding} --code {code_in(printed)}")
    assert job_spec(approved.homes["east"]).train.steps == 400


def test_a_founding_of_the_last_release_keeps_its_code(approved):
    code = "mdfu-kg4f-5yxi-7ngz-dnup"
    assert "already" in approved.run("east", f"join --approve {FOUNDING} --code {code}")
    for name in ("notice.json", "confirmed.charter"):
        (site_folder(approved.homes["south"]) / name).unlink()
    assert "Corpus: shards" in approved.run("south", f"join --approve {FOUNDING} --code {code}")
    assert job_spec(approved.homes["south"]).train.steps == 40


def test_a_lab_that_is_no_host_founds_no_club_by_the_hosts_line(trained):
    for line in ("host", "host train.steps=400", "host --continue"):
        assert "`tessera join` takes part" in trained.run("east", line, code=2)
    assert clubs_of(trained.homes["east"]) == ["labs"] and job_spec(trained.homes["east"]).name == "east"
    assert "run_id: club" in trained.run("east", "host run_id=club --dry-run")


def test_a_friends_club_of_another_name_gets_no_second_one_either(labs):
    labs.at("Ada")
    training = Training("novel", "Ada")
    training.identity()
    training.save()
    remember_command(training.folder, ["host"], {"run_id": "novel"})
    assert "`tessera set novel`" in labs.run("Ada", "host", "train.steps=400", code=2)
    assert "run_id: novel" in labs.run("Ada", "host", "--dry-run")
    assert "run_id: club" in labs.run("Ada", "host", "train.steps=400", "run_id=club", "--dry-run")


def test_a_state_directory_with_a_club_that_was_founded_by_accident_recovers(trained):
    home = trained.at("north")
    stray = Training("club", "host")  # as release 96966a0e has left it after `tessera host train.steps=400`
    stray.identity()
    stray.save()
    remember_command(stray.folder, ["host"], {"train.steps": 400})
    draft = replace(ClubFolder.find("labs").notice, run_id="club", host="host", founders=(), charters=(), labs=None)
    store_notice(stray.folder, draft.signed(stray.owner()))

    assert job_spec(home).run_id == "labs"
    printed = trained.run("north", "host train.steps=400", code=2)
    assert f"you can delete {joined_folder('club', 'host').parent}" in printed and "tessera set labs" in printed
    assert re.search(r"step 1[34] of 40", trained.run("north", "set"))
    assert Training.find("").run_id == "labs"
    assert "run_id: club" in trained.run("north", "host run_id=club --dry-run")

    stray.invite("Ada")  # now somebody means it
    assert "run_id: club" in trained.run("north", "host --dry-run")


def test_the_trustees_are_asked_before_a_club_goes_back_to_a_checkpoint(trained):
    refusal = trained.run("north", "host checkpoint.resume_commit=160", code=2)
    refusal = trained.run("north", advised(refusal, "tessera set"), code=2)
    assert "no checkpoint of step 160, but of 10." in refusal
    printed = trained.run("north", advised(refusal, "tessera set"))
    assert "to the checkpoint of step 10" in printed and "1 more of the trustees" in printed
    assert "going back to the checkpoint of step 10" in trained.run("north", "set labs")
    assert "alone" in trained.run("east", "set labs checkpoint.resume_commit=10 optimizer.lr=0.001", code=2)
    assert "between 0 and more" in trained.run("east", "set labs train.local_snapshot_interval=0", code=2)
    for value in ("0", "-1", "+5", "ten", "null"):
        trained.run("east", f"set labs checkpoint.resume_commit={value}", code=2)
    assert "checkpoint.interval: 10 -> 20" in trained.run("east", "set labs checkpoint.interval=20")


def test_a_take_over_needs_no_name_of_the_only_club(trained):
    assert "run_id: labs" in trained.run("east", "host --take-over --dry-run")


def test_a_late_lab_is_not_told_to_await_a_founding(trained, labs):
    refusal = trained.run("north", "host --sites sites.yml", code=2)
    printed = trained.run("north", f"{advised(refusal, 'tessera ticket')} --name west")
    (labs.mail / "west.tickets").write_text(re.search(r"tessera1-[\w-]+", printed)[0])
    (labs.mail / "sites.yml").write_text(f"sites: [{{name: west, up_mbps: 1000, machines: [{CPU}]}}]")
    assert "Leave --sites out" in labs.declare("west", code=2)
    assert not (labs.mail / "west.declaration").exists() and not labs.box("west").exists()
    printed = trained.run("east", "join --ticket-file east.tickets --sites sites.yml limits.disk_gb=7")
    assert "has begun" in printed and "--approve" not in printed
    assert job_spec(trained.homes["east"]).limits.disk_gb == 7


@pytest.mark.parametrize("lab", ["north", "east"])
def test_a_backup_of_only_the_keys_has_no_weights_and_brings_a_lab_back(trained, lab):
    home = trained.at(lab)
    before = stored_head(site_folder(home)).state, [one.key.public for one in local_keys()]
    printed = trained.run(lab, "backup --keys-only keys.backup")
    trained.run(lab, "backup whole.backup")
    assert "with weights" in trained.run(lab, "backup --keys-only whole.backup", code=2)
    names = zipfile.ZipFile(home / "keys.backup").namelist()
    assert not any(name.endswith((".state", ".distcp", ".tokens")) for name in names)
    assert (home / "keys.backup").stat().st_size < min(150_000, (home / "whole.backup").stat().st_size / 3)

    shutil.rmtree(state_folder())
    printed = trained.run(lab, f"{advised(printed, 'tessera restore')} keys.backup")
    assert printed.endswith("tessera host" if lab == "north" else "tessera join")
    assert (stored_head(site_folder(home)).state, [one.key.public for one in local_keys()]) == before
    assert job_spec(home).name == lab


def test_a_backup_of_only_the_keys_needs_no_scratch_disk(trained, tmp_path):
    home = trained.at("north")
    place_state(site_folder(home), str(tmp_path / "scratch"))
    (tmp_path / "scratch").rename(tmp_path / "not mounted")
    assert "Connect that disk" in trained.run("north", "backup whole.backup", code=2)
    trained.run("north", "backup --keys-only keys.backup")
    shutil.rmtree(state_folder())
    trained.run("north", "restore keys.backup")
    assert job_spec(home).name == "north"
