"""The clubs of earlier releases come back with this code, and train a further version. They need no root."""

from __future__ import annotations

import json
import re
import shutil
import zipfile
from operator import sub

import pytest
from playwright.sync_api import expect

from benchmarks.testbed.loopback_club import loopback_club
from orchestrator.club.folder.club_folder import ClubFolder, versions_json
from orchestrator.club.folder.settings import DEFAULTS
from orchestrator.club.log.changes import Word
from orchestrator.club.member_page.jobs import Jobs
from orchestrator.club.member_page.page import PORT_FILE
from orchestrator.club.people.governance import Governance
from orchestrator.club.versions.version_data import empty_data_folder, with_club_validation
from orchestrator.config.loading import load
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.source import OpenTokens
from orchestrator.migrations.stored_settings import omitted
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.run.reference.training import train_whole_model
from sharding.model.stage import whole_model
from sharding.optimizers.builder import build_whole_optimizer
from tests.browser import NARROW, ask, browser_at, needs_chromium, screenshot
from tests.orchestrator.club.homes import write_chats
from tests.ports import free_ports
from tests.releases.clubs import PEOPLE, TWO_VERSIONS, command_of, site_folder, state_home, unpack_club
from tests.releases.conftest import FOLDER

pytestmark = pytest.mark.system
QUESTION = {"messages": [{"role": "user", "content": "Cook 3?"}], "temperature": 0, "max_tokens": 4, "logprobs": True}
RATE = ["optimizer.lr=0.005", "optimizer.warmup_steps=2"]
MORE = ["data.source=more.jsonl", *RATE]


def answer(friend, model="club"):
    """Return the log-probabilities of an answer, which differ between any two versions, and its commit."""
    reply = friend.post("/chat/completions", QUESTION | {"model": model})
    return [one["logprob"] for one in reply["choices"][0]["logprobs"]["content"]], reply["tessera"]["commit"]


def shortly(route):
    """A random model may end at once when its tokens are drawn, and never when they are not."""
    route.continue_(post_data=json.dumps(route.request.post_data_json | {"temperature": 0, "max_tokens": 8}))


def job_of(friend, kind):
    """Return the state of a command that her page runs, and what it has printed."""
    job = Jobs(friend.site_folder).view(kind) or {"state": "none", "lines": []}  # a click returns before it begins
    return job["state"], "\n".join(job["lines"])


def result_of(club, friend, kind):
    club.wait(lambda: job_of(friend, kind)[0] in ("done", "failed"), f"the {kind} on the page of {friend.name}")
    state, said = job_of(friend, kind)
    assert state == "done", said
    return said


def let_trustees_admit(homes):
    """The host of that release has admitted alone. With these signatures, the club takes the rule of a new one."""
    olga, ada = (Governance(ClubFolder.at(site_folder(homes[name]))) for name in ("Olga", "Ada"))
    proposal = olga.with_rule("trustees")
    olga.propose(proposal)
    ada.log.answer(olga.intention_of(proposal), Word.AGREES)


def use_the_page(club, first, newcomer):
    """Ada chats, compares the versions, contributes a correction, approves an export, admits Di and backs up."""
    olga, ada, _, di = club.friends
    assert answer(ada, model="club:v1") == first
    olga.call_page("/api/commands/invite", {"name": di.name})
    with browser_at(ada.page) as tab:
        expect(tab.locator("#people .dot.good")).to_have_count(3)
        tab.get_by_role("button", name="Club").click()
        tab.route("**/api/conversations/*/ask", shortly)
        expect(ask(tab, "Cook 3?").locator(".note")).to_have_text(re.compile("^(The answer was cut off.*)?$"))
        tab.get_by_role("button", name="Edit answer").click()
        tab.get_by_label("The right answer").fill("The cook 3 has a ladle.")
        tab.get_by_role("button", name="Keep correction").click()
        expect(tab.locator("#feedback")).to_contain_text("ladle")
        tab.get_by_label("Compare with").select_option(label="beside: Version 1")
        answers = ask(tab, "And cook 4?")
        expect(answers.locator("> h3")).to_have_text(["Version 2", "Version 1"])
        expect(answers.get_by_role("button", name="Edit answer")).to_have_count(2)
        tab.get_by_role("button", name="Contribute them").click()
        club.wait(lambda: olga.has_said("Ada offers corrections.jsonl"), "the correction at the host")

        olga.call_page("/api/commands/export", {"path": "my-model", "version": 2})
        expect(tab.locator("#questions")).to_contain_text("Olga asks for the whole model, as of version 2.")
        code = tab.locator("#questions .code").inner_text()
        club.wait(lambda: code in job_of(olga, "export")[1], "the same code at the host")
        screenshot(tab, "club-wide")
        tab.get_by_role("button", name="approve").click()
        assert "--commit" not in result_of(club, olga, "export")  # it cannot be combined with --version
        assert "Steps: 80," in (olga.folder / "my-model" / "README.md").read_text()

        (offered,) = olga.call_page("/api/club")["files"]
        olga.call_page("/api/files", {"code": offered["code"], "action": "accept"})
        club.wait(lambda: ada.has_said("Olga has accepted corrections.jsonl"), "the verdict")

        di.command = ["join", re.search(r"tessera1-[\w-]+", result_of(club, olga, "invite"))[0], *newcomer]
        di.switch_on()
        club.wait(lambda: ada.has_said("Di asks for stage"), "the newcomer's request")
        expect(tab.locator("#questions")).to_contain_text("Di asks for stage")
        assert di.has_said(f"The code of this machine is {tab.locator('#questions .code').inner_text()}.")
        assert not di.has_said("The API is ready")
        tab.get_by_role("button", name="approve").click()  # Olga's ticket counts as her approval
        club.wait(lambda: di.has_said("The API is ready"), "the newcomer")
        expect(tab.locator("#people .dot.good")).to_have_count(4)
        assert answer(di)[0] == pytest.approx(answer(ada)[0], abs=1e-5)

        tab.get_by_text("Back up", exact=True).click()
        tab.get_by_role("button", name="Write the backup").click()
        assert "all that Ada has of club" in result_of(club, ada, "backup")
        assert zipfile.is_zipfile(ada.folder / "club.backup")
        expect(tab.locator("#credit")).to_contain_text("of the club's work")
        tab.set_viewport_size(NARROW)
        screenshot(tab, "club-narrow")


def replace_lost_key(club, friend, versions):
    """Wait until all versions open with a new key of hers. Nobody's run ends for that."""

    def counts(text):
        return [one.said().count(text) for one in club.friends]

    starts, dealt = counts("This machine serves"), counts("The new trustees can open")
    # Her command may be writing there, so the folder has to go at once.
    (state_home(friend.folder) / "tessera" / "trustees").rename(friend.folder / "lost")
    friend.run("trustee", "join")
    club.wait(
        lambda: min(map(sub, counts("The new trustees can open"), dealt, strict=False)) >= versions, "the new shares"
    )
    assert counts("This machine serves") == starts


def reference_losses(home, scratch, steps):
    """Train both versions in this process, as one model with an optimizer for each. Return the second one's losses."""
    then = DEFAULTS | {key: omitted()[key] for key in ("model.lora_alpha", "model.lora_targets")}
    first = resolve_data(load("club.yaml", [], defaults=then))
    second = load("club.yaml", [*MORE, f"train.steps={40 + steps}", "optimizer.schedule_start=40"], defaults=then)
    second = resolve_data(with_club_validation(second, site_folder(home), empty_data_folder(scratch, 2)))
    whole = whole_model(first.model, first.train.seed)
    trained = {name: one for name, one in whole.named_parameters() if one.requires_grad}
    done = []
    for config, begin in ((first, 0), (second, 40)):
        optimizer = build_whole_optimizer(trained, config.optimizer)
        tokens = OpenTokens(config.data, config.train, FirstSample(begin))()
        train_whole_model(whole, config.optimizer, config.train, tokens, done.append, resumed=(begin, optimizer))
    return [one.loss for one in done if one.step >= 40 and one.loss is not None], done[-1].validation_loss


@needs_chromium
def test_a_club_in_training_finishes_and_trains_on_through_a_power_cut(tmp_path, forking, monkeypatch):
    """Everybody types one command, and one word after the power cut. They do all else on their pages."""
    homes = unpack_club("training", tmp_path)
    port, *page_ports = free_ports(1 + len(PEOPLE))
    for name, page_port in zip(PEOPLE, page_ports, strict=True):  # all clubs on this machine try the usual ports
        (site_folder(homes[name]) / PORT_FILE).write_text(str(page_port))
    homes["Di"] = tmp_path / "Di"
    shutil.copytree(homes["Ada"] / "model", homes["Di"] / "model")
    write_chats(homes["Olga"] / "more.jsonl", range(24))
    let_trustees_admit(homes)
    first_chats = (chats := homes["Olga"] / "chats.jsonl").read_bytes()
    with loopback_club({name: homes[name] for name in (*PEOPLE, "Di")}, forking) as club:
        club.consents = False  # that would be a command
        olga, ada, *_ = founders = club.friends[:3]
        for one in founders:
            one.command = command_of(one.folder, port)
            one.switch_on()
        club.await_version(1)
        assert ClubFolder.at(ada.site_folder).state().charter.admission == "trustees"
        first = answer(ada)
        shutil.copy(olga.folder / "more.jsonl", chats)
        olga.call_page("/api/commands/train", {"steps": "40", "settings": " ".join(RATE)})
        club.wait(lambda: job_of(olga, "version")[0] != "running", "the check of the next version")
        assert job_of(olga, "version")[0] != "failed", job_of(olga, "version")
        club.train_until(44, "club-v2")
        for one in founders:
            one.cut_power()
        apis = ada.said().count("API: ")
        for one in reversed(founders):
            one.command = one.command[:1]
            one.switch_on()
        club.wait(lambda: ada.said().count("API: ") > apis, "Ada's API")
        assert answer(ada) == first  # the request waits until the stages have loaded version 1 beside version 2
        monkeypatch.setattr(club, "train_on", lambda *_: olga.call_page("/api/commands/serve", {"version": 2}))
        club.await_trained(2)
        assert answer(ada)[1] == 80 and answer(ada)[0] != first[0]
        report = club.report("club-v2")
        use_the_page(club, first, newcomer=["model.pretrained=./model"])
        assert [one.commands for one in club.friends] == [2, 2, 2, 1]
        for one, page_port in zip(founders, page_ports, strict=True):
            assert set(re.findall(r"Your page, with the chat: \S+:(\d+)", one.said())) == {str(page_port)}

    chats.write_bytes(first_chats)
    monkeypatch.setenv("XDG_STATE_HOME", str(state_home(ada.folder)))
    versions = versions_json("club")
    assert report["max_group_share"] <= 0.5
    assert versions[1]["first_loss"] == pytest.approx(versions[0]["loss"], abs=1e-5)
    monkeypatch.chdir(olga.folder)
    losses, validation_loss = reference_losses(olga.folder, tmp_path, 40)
    assert [one["loss"] for one in report["steps"]] == pytest.approx(losses, abs=1e-5)
    assert versions[1]["loss"] == pytest.approx(validation_loss, abs=1e-5)


def test_a_finished_club_trains_on_with_a_restored_machine_and_goes_back(tmp_path, forking):
    homes, port = unpack_club("finished", tmp_path), free_ports(1)[0]
    write_chats(homes["Olga"] / "more.jsonl", range(24))
    with loopback_club({name: homes[name] for name in PEOPLE}, forking) as club:
        olga, ada, bo = club.friends
        bo.run("backup", "bo.backup")
        shutil.rmtree(bo.folder / ".local")
        shutil.rmtree(bo.folder / "outputs")
        bo.run("restore", "bo.backup")
        for one in club.friends:
            one.command = command_of(one.folder, port)
        plain = olga.command
        olga.command = [*plain, "--continue", *MORE, "train.steps=4"]
        for one in club.friends:
            one.switch_on()
        club.await_trained(2)
        assert (second := answer(bo))[1] == 44
        olga.command = plain
        club.train_on("--serve", "1")
        club.await_version(1)
        assert answer(ada)[1] == 40 and answer(ada, model="club:v2") == second

        def tokens(*version):
            statement = json.loads(bo.run("shares", "club", "--json", *version))
            return {one["name"]: one["trained_tokens"] for one in statement["contributors"]}

        assert (tokens(), tokens("--version", "1")) == (
            dict.fromkeys(PEOPLE, 44 * 512),
            dict.fromkeys(PEOPLE, 40 * 512),
        )
        assert json.loads(bo.run("verify", "club", "--version", "2", "--json"))["steps"] == 4
        replace_lost_key(club, bo, versions=2)
        assert "Steps: 44," in (club.export(bo, arguments=["--version", "2"]) / "README.md").read_text()


def test_a_club_with_versions_comes_back_changes_a_trustee_and_trains_on(tmp_path, forking):
    homes, port = unpack_club(TWO_VERSIONS, tmp_path), free_ports(1)[0]
    with loopback_club({name: homes[name] for name in PEOPLE}, forking) as club:
        _, ada, bo = club.friends
        for one in club.friends:
            one.command = command_of(one.folder, port)
            one.switch_on()
        club.await_version(2)
        club.wait(
            lambda: all(
                "This machine serves" in one.said().partition("The trustees have agreed")[2] for one in club.friends
            ),
            "a run under the rule that the release has left open",
        )
        replace_lost_key(club, ada, versions=2)
        club.train_on("--continue", *MORE, "train.steps=4")
        club.await_trained(3)
        for model, expected in json.loads((FOLDER / "e267680" / "answers.json").read_text()).items():
            assert answer(ada, model)[0] == pytest.approx(expected, abs=1e-5)
        third = json.loads(bo.run("versions", "--json"))[2]
        assert "garden.jsonl" in {one["name"] for one in third["sources"]}
        assert "Steps: 24," in (club.export(ada) / "README.md").read_text()
