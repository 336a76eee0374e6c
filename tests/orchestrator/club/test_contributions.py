"""Members bring data to the last release's club, and keep the tokens of its trainings."""

from __future__ import annotations

import json
import re
from dataclasses import replace

import pytest

from checkpoint.storage.bundles import TEXTS
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.versions import file_check
from orchestrator.club.versions.contributions import FOLDER, Contributions, State, accepted_files
from orchestrator.data.config import NO_CORPUS
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.source import OpenTokens, tokens_opener
from tests.orchestrator.club.homes import Machines, copy_kept_files, write_chats
from tests.releases.clubs import site_folder

pytestmark = [pytest.mark.connected, pytest.mark.slow]


def offer(homes, capsys, name="garden.jsonl"):
    write_chats(homes.at("Ada") / name, range(100, 130), "rake")
    printed = homes.run(capsys, "contribute", name)
    assert "Every member of club will be able to read this file" in printed and "rake" in printed
    return re.findall(r"Its code is (\S+)\.", printed)[0]


def files_of(homes, name):
    return [one for one in site_folder(homes.folders[name]).glob(f"*/{TEXTS}/*/*") if b"rake" in one.read_bytes()]


def test_the_next_version_learns_a_file_that_the_host_has_seen_and_accepted(finished, capsys):
    code = offer(finished, capsys)
    machines = Machines(finished)
    copy_kept_files(finished)
    finished.at("Olga")
    assert "Only 0% of garden.jsonl is here" in finished.run(capsys, "contribute", "--accept", code, code=2)
    machines.settle(2)
    assert machines.said["Olga"] == ["Ada offers garden.jsonl. Your page or `tessera contribute` shows it."]
    assert files_of(finished, "Olga") and not files_of(finished, "Bo")
    assert "Only the host, Olga," in finished.run(capsys, "contribute", "--accept", code, code=2)
    finished.at("Olga")
    shown = finished.run(capsys, "contribute")
    assert "30 conversations" in shown and "rake" in shown and "waits for the host" in shown

    finished.run(capsys, "contribute", "--accept", code)
    machines.settle(1)
    assert machines.said["Ada"] == ["Olga has accepted garden.jsonl."]
    config, (notice, _) = finished.gather("train.steps=8", continues=True)
    tokens = OpenTokens(config.data, config.train)()
    samples = (tokens.train_sample(number) for number in range(40))
    assert any("rake" in tokens.tokenizer.decode([max(one, ~one) for one in sample]) for sample in samples)
    assert [(one.person, one.name) for one in notice.versions[-1].sources][1:] == [("Ada", "garden.jsonl")]
    finished.at("Bo")
    assert re.search(r"Version 2 has the data of (Olga|Ada) \(\d+%\), (Olga|Ada)", finished.run(capsys, "versions"))

    finished.at("Olga")
    finished.run(capsys, "contribute", "--decline", code)
    assert not accepted_files(ClubFolder.find("club"))  # although the newest version learns it


@pytest.mark.parametrize(("who", "option"), [("Olga", "--decline"), ("Ada", "--withdraw")])
def test_a_declined_or_withdrawn_file_is_not_learned_and_the_host_deletes_it(finished, capsys, who, option):
    code = offer(finished, capsys)
    machines = Machines(finished)
    machines.settle(2)
    finished.at("Olga")
    finished.run(capsys, "contribute", "--accept", code)
    assert "Only Ada can withdraw" in finished.run(capsys, "contribute", "--withdraw", code, code=2)
    finished.at(who)
    finished.run(capsys, "contribute", option, "garden.jsonl")
    machines.settle(1)

    assert not files_of(finished, "Olga") and not list((site_folder(finished.folders["Olga"]) / FOLDER).iterdir())
    _, (notice, _) = finished.gather("train.steps=8", continues=True)
    assert [one.person for one in notice.versions[-1].sources] == ["Olga"]


def test_a_file_that_cannot_be_learned_is_refused_at_home_and_nothing_is_sent(finished, capsys, monkeypatch):
    home = finished.at("Ada")
    (home / "empty.jsonl").touch()
    (home / "other.jsonl").write_text(json.dumps({"title": 3}) + "\n")
    write_chats(home / "large.jsonl", range(99))
    monkeypatch.setattr(file_check, "MAX_BYTES", 5000)
    for name in ("empty.jsonl", "other.jsonl", "large.jsonl", "missing.jsonl", "model"):
        assert len(finished.run(capsys, "contribute", name, code=2).splitlines()) == 1
    write_chats(home / "good.jsonl", range(9))
    assert "Nothing was sent" in finished.run(capsys, "contribute", "good.jsonl", "--dry-run")
    assert Contributions(ClubFolder.find("club")).all() == []


def test_a_refusal_names_the_broken_line_of_pairs_and_no_setting_that_the_command_lacks(finished, capsys):
    home = finished.at("Ada")
    pairs = [json.dumps({"prompt": f"Cook {n}?", "chosen": "A rake.", "rejected": "No."}) for n in range(6)]
    (home / "pairs.jsonl").write_text("\n".join([*pairs, '{"prompt": "Cook 7?", "chos']) + "\n" + pairs[0])
    turns = [{"role": "user", "content": "why " * 9000}, {"role": "assistant", "content": "So."}]
    (home / "long.jsonl").write_text(json.dumps({"messages": turns}))
    broken, long = (finished.run(capsys, "contribute", one, code=2) for one in ("pairs.jsonl", "long.jsonl"))
    assert "line 7" in broken and "shorten" in long and "train." not in broken + long


def test_the_host_hears_why_a_file_waits_and_the_member_that_it_was_declined(finished, capsys, monkeypatch):
    monkeypatch.setattr("orchestrator.club.versions.contributions.MAX_WAITING", 0)
    code = offer(finished, capsys)
    (machines := Machines(finished)).settle(2)
    finished.at("Olga")
    assert "once the host has decided on others" in finished.run(capsys, "contribute", "--accept", code, code=2)
    finished.run(capsys, "contribute", "--decline", code)
    machines.settle(1)
    finished.at("Ada")
    assert "Olga has declined this file before" in finished.run(capsys, "contribute", "garden.jsonl")


def test_an_offer_counts_once_and_can_be_made_again_after_its_withdrawal(finished, capsys):
    code = offer(finished, capsys, "[bold]garden plan.jsonl")
    finished.run(capsys, "contribute", "[bold]garden plan.jsonl")
    finished.run(capsys, "contribute", "--withdraw", code)
    assert "[bold]garden plan.jsonl" in finished.run(capsys, "contribute")
    finished.run(capsys, "contribute", "[bold]garden plan.jsonl")
    assert [(one.code, one.state) for one in Contributions(ClubFolder.find("club")).all()] == [(code, State.WAITING)]


@pytest.mark.parametrize("more", [[], ["data.packing=true"], ["data.validation=chats.jsonl"]])
def test_a_member_gets_the_same_samples_as_the_host_once_the_tokens_have_arrived(finished, more):
    write_chats(finished.folders["Olga"] / "secret-name.jsonl", range(30))
    config, (notice, _) = finished.gather("data.source=secret-name.jsonl", "train.steps=8", *more, continues=True)
    own = finished.guest("Ada").config(notice)
    begin = FirstSample(config.checkpoint.first_commit, config.checkpoint.first_sample, config.checkpoint.held_out)
    opener = tokens_opener(replace(own.data, source=NO_CORPUS), own.train, begin)
    assert opener() is None

    Machines(finished).settle(2)
    hosts = tokens_opener(config.data, config.train, begin)()
    assert opener().fingerprint == hosts.fingerprint == notice.data.fingerprint
    assert (opener().microbatch(41, 1) == hosts.microbatch(41, 1)).all()
    assert (opener().validation(0) == hosts.validation(0)).all()


def test_members_keep_no_tokens_if_the_config_forbids_it(finished):
    _, (notice, _) = finished.gather("data.share_mb=0", "train.steps=8", continues=True)
    Machines(finished).settle(2)
    assert notice.versions[-1].tokens is None and not list(site_folder(finished.folders["Ada"]).glob(f"*/{TEXTS}"))


@pytest.mark.parametrize("name", ["one.jsonl", "one.txt"])
def test_the_smallest_file_is_learned_and_costs_the_club_nothing(finished, capsys, name):
    path = finished.at("Ada") / name
    write_chats(path, [7], "rake") if name.endswith("jsonl") else path.write_text("A rake. " * 10)  # one window
    code = re.findall(r"Its code is (\S+)\.", finished.run(capsys, "contribute", name))[0]
    machines = Machines(finished)
    machines.settle(2)
    finished.at("Olga")
    finished.run(capsys, "contribute", "--accept", code)
    machines.settle(2)

    config, (notice, _) = finished.gather("train.steps=8", continues=True)
    assert [one.name for one in notice.versions[-1].sources][1:] == [name]
    tokens = OpenTokens(config.data, config.train)()
    samples = (tokens.train_sample(number).tolist() for number in range(400))
    assert any("rake" in tokens.tokenizer.decode([max(one, ~one) for one in sample]) for sample in samples)
