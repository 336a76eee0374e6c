"""`tessera set` shows what it does, asks before a jump, and outlives any stop."""

import contextlib
import io
import json
from dataclasses import replace
from unittest import mock

import pytest

from actors.interface.status import MeshStatus, RunPhase
from actors.transport.security.identity import Owner
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.console import PlainConsole
from orchestrator.open_run.admission import preflight
from orchestrator.planning.averaging_advice import _advice
from orchestrator.run.control.kept_changes import ChangeJournal, ChangeKeeper, signed_order
from orchestrator.run.control.setting_orders import given_values
from orchestrator.run.operate import set_settings as command
from sharding.plan.steering import Change, History
from tests.orchestrator.config.resolved import load_resolved

SETTINGS = ["run_id=lab", "train.steps=60000", "optimizer.schedule=wsd", "optimizer.lr=3e-4"]
SETTINGS += ["optimizer.min_lr_ratio=0", "checkpoint.url=memory://lab", "checkpoint.resume=memory://lab"]


class Lab:
    """A run whose voters decide each order at once, unless its round is long."""

    run_id = "lab"

    def __init__(self, folder, patch):
        self.owner = Owner.create(folder / "owner")
        self.has_long_round = False
        self.starts = 0
        self.start(None)
        patch.setenv("XDG_STATE_HOME", str(folder))
        patch.setattr(command, "connect", lambda *arguments, **options: contextlib.nullcontext(self))
        patch.setattr(command, "from_yaml", lambda text: self.config)
        patch.setattr(command, "load_owner", lambda *arguments: self.owner)
        patch.setattr(command, "give_order", self._give)

    def start(self, commit, *edits, saved=None):
        config = load_resolved(None, [*SETTINGS, *edits])
        resumed = {"resume_commit": commit, "resume_timeline": 0, "resumed_changes": History(saved or {}).to_text()}
        self.config = replace(config, checkpoint=replace(config.checkpoint, **resumed)) if commit else config
        self.starts += 1
        step = commit or 40_000
        self.now = MeshStatus("lab", RunPhase.TRAINING, step, 60_000, step, "", "", (), (), (), {})
        self.now = replace(self.now, config_hash=str(self.starts))

    def status(self):
        return self.now

    def config_text(self):
        return ""

    def decide(self, order):
        self.now = replace(
            self.now, changes=(*self.now.changes, Change(self.now.step, order.settings, order.signature))
        )

    def _give(self, connection, send, is_decided):
        if not self.has_long_round:
            send(mock.Mock(**{"change_settings.remote": self.decide}))
        return is_decided(self.now)

    def set(self, *arguments, answer=None, **options):
        console = PlainConsole(file=io.StringIO())
        console.input = lambda question: answer
        with mock.patch.object(command, "can_ask", lambda console: answer is not None):
            self.code = command.set_settings("lab", arguments, "", "", console, **options)
        return console.file.getvalue()

    def keeper(self, **options):
        return ChangeKeeper(self.config, self.owner, print, **options)


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return Lab(tmp_path, monkeypatch)


@pytest.mark.parametrize("text", ["+5_000", "'+5000'", " +5000"])
def test_a_plus_adds(text):
    assert given_values([f"train.steps={text}"]) == {"train.steps": "+5000"}


@pytest.mark.parametrize(
    "argument",
    [
        "train.num_microbatches=+512",
        "train.num_microbatches =+512",
        "train={steps: +5000}",
        "optimizer.lr=+1e-4",
        "train.steps=+5e3",
    ],
)
def test_a_plus_that_cannot_add_is_refused(argument):
    with pytest.raises(ConfigError, match="plus"):
        given_values([argument])


@pytest.mark.parametrize(
    ("argument", "words"),
    [
        ("optimizer.lr=3", "rises to 10,000 times"),
        ("optimizer.decay_start=5", "falls by 66.7 %"),
        ("train.steps=+10", "ends after 10 more steps, and not after 20,000"),
        ("train.steps=6000000", "ends after 5,960,000 more steps"),
        ("optimizer.schedule=constant", "ends at a learning rate of 0.0003"),
        ("optimizer.min_lr_ratio=1", "ends at a learning rate of 0.0003"),
        ("optimizer.decay_start=25000", "mean learning rate of the remaining steps falls"),
        ("train.num_microbatches=1", "train.num_microbatches falls"),
    ],
)
def test_a_large_jump_needs_a_yes_from_a_person_and_none_from_a_script(lab, argument, words):
    assert words in lab.set(argument, answer="")
    assert (lab.code, lab.now.changes) == (1, ())
    for options in ({"answer": "y"}, {}, {"answer": "", "asks": False}):
        lab.start(None)
        assert words in lab.set(argument, **options)
        assert (lab.code, len(lab.now.changes)) == (0, 1)


def test_a_small_change_shows_both_values_and_asks_nothing(lab):
    assert "optimizer.lr: 0.0003 -> 0.0002" in lab.set("optimizer.lr=2e-4", answer="n")
    assert lab.code == 0


def test_a_correction_follows_the_mistake_that_still_waited_for_the_round_to_end(lab):
    mistake = signed_order(lab.owner, lab.now, json.dumps({"optimizer.lr": 3.0}))
    waiting = [mistake]
    usual = lab.decide
    lab.decide = lambda order: usual(waiting.pop() if waiting else order)
    said = lab.set("optimizer.lr=3e-4")
    assert "Another change came first (optimizer.lr=3.0)" in said and "optimizer.lr: 3.0 -> 0.0003" in said
    assert (lab.code, [change.values["optimizer.lr"] for change in lab.now.changes]) == (0, [3.0, 3e-4])


def test_a_change_after_the_last_checkpoint_is_given_again_once_and_stays_listed(lab):
    lab.set("optimizer.lr=2e-4", "train.steps=+30000")
    values = {"optimizer.lr": 2e-4, "train.steps": 70_000}
    for _ in range(2):  # the power fails again before the voters decide
        lab.start(39_000)
        keeper = lab.keeper()
        order = keeper.look(lab.now)
        assert json.loads(order.settings) == values
    assert order.signature == lab.owner.sign(order.text("lab", lab.now.config_hash))
    assert "Waiting for the round to end: optimizer.lr=0.0002" in lab.set()
    lab.decide(order)
    assert keeper.look(lab.now) is None
    for commit in (39_500, 45_000):
        lab.start(commit, saved=values)
        assert lab.keeper().look(lab.now) is None
        assert lab.set().splitlines()[:-1] == ["From step 39000: optimizer.lr=0.0002, train.steps=70000"]


def test_a_change_that_waits_for_its_round_outlives_a_stop(lab):
    lab.has_long_round = True
    lab.set("optimizer.lr=2e-4")
    lab.start(40_000)
    assert json.loads(lab.keeper().look(lab.now).settings) == {"optimizer.lr": 2e-4}


def test_changes_whose_waits_were_interrupted_are_given_together_and_the_later_value_counts(lab):
    with mock.patch.object(command, "give_order", side_effect=KeyboardInterrupt):
        for arguments in (["optimizer.lr=3", "train.steps=+30000"], ["optimizer.lr=2e-4"]):
            with pytest.raises(KeyboardInterrupt):
                lab.set(*arguments)
    values = {"optimizer.lr": 2e-4, "train.steps": "+30000"}
    assert json.loads(lab.keeper().look(lab.now).settings) == values
    lab.set("optimizer.warmup_steps=7")
    assert [change.values for change in lab.now.changes] == [values | {"optimizer.warmup_steps": 7}]
    assert lab.keeper().look(lab.now) is None


@pytest.mark.parametrize(("later", "last_step"), [("optimizer.lr=2e-4", 70_000), ("train.steps=+40000", 80_000)])
def test_a_command_that_still_waits_neither_repeats_its_change_nor_undoes_a_later_one(lab, later, last_step):
    def overtaken(connection, send, is_decided):
        with mock.patch.object(command, "give_order", lab._give):
            lab.set(later)
        return True

    with mock.patch.object(command, "give_order", overtaken), contextlib.suppress(ConfigError):
        lab.set("train.steps=+30000")
    assert (len(lab.now.changes), lab.config.steering.after(lab.now.changes).total_steps) == (1, last_step)
    assert lab.keeper().look(lab.now) is None


def test_a_mix_that_drops_most_of_the_text_or_that_strangers_cannot_read_needs_a_yes(lab, monkeypatch):
    lab.start(None, "data.source=/web", "layout.stages=2", "layout.max_model_share=1", "layout.reserved_stages=[-1]")
    monkeypatch.setattr(preflight, "source_warning", lambda source: "It is private." * source.startswith("s3:"))
    for mix, warnings in (
        ({"/web": 3, "/code": 1}, []),
        ({"/web": 1, "/code": 3}, ["Warning: 75 % of the training text is replaced."]),
        ({"/web": 3, "s3://lab/code": 1}, ["Warning: It is private."]),
    ):
        settings = json.dumps({"data.mix": [{"source": name, "weight": weight} for name, weight in mix.items()]})
        lab.now = replace(lab.now, changes=())
        with mock.patch.object(command, "ordered_settings", return_value=settings):
            said = lab.set("optimizer.lr=3e-4", answer="n").splitlines()
        assert said[0].startswith("data.mix: 100% web -> ")
        assert ([line for line in said if line.startswith("Warning")], lab.code) == (warnings, len(warnings))


@pytest.mark.parametrize("how", ["chosen", "edited", "emptied"])
def test_a_change_that_the_owner_has_given_up_does_not_return(lab, how):
    lab.now = replace(lab.now, checkpoint=(0, 39_000))
    lab.set("optimizer.lr=3")
    lab.start(None if how == "emptied" else 39_000, *["optimizer.lr=1e-4"] * (how == "edited"))
    assert lab.keeper(is_chosen=how == "chosen").look(lab.now) is None


def test_without_a_journal_the_checkpoint_tells_what_is_in_force(lab):
    lab.start(100, saved={"train.steps": 70_000})
    assert ChangeJournal(lab.config).listing(lab.now) == ["Before step 100: train.steps=70000"]


def test_advice_names_tessera_set_only_with_what_that_accepts():
    steerable = _advice(load(None, ["averaging.interval=8", "averaging.bits=4"]), 0.3, measured=True)
    assert given_values(steerable.sentence.split("`")[1].split()[2:]) == {"averaging.interval": steerable.interval}
    exact = _advice(load(None, []), 0.3, measured=True)
    assert "tessera set" not in exact.sentence
    assert "averaging.bits=4" in exact.sentence


def test_a_start_that_has_saved_nothing_is_known_by_its_founders_and_loses_no_change(lab):
    lab.start(39_000)
    lab.keeper(founders="first").look(lab.now)
    undecided = lab.now
    lab.set("optimizer.lr=2e-4")
    assert lab.keeper(founders="first").look(lab.now) is None, "a replaced driver has the same founders"
    assert json.loads(lab.keeper(founders="second").look(undecided).settings) == {"optimizer.lr": 2e-4}


@pytest.mark.parametrize("start", [("checkpoint.resume=",), ("checkpoint.resume=memory://base",), ()])
def test_a_change_outlives_a_restart_by_the_driver_however_the_run_has_begun(lab, start):
    lab.set("optimizer.lr=2e-4")
    lab.start(None, *start, "checkpoint.is_restart=true")
    assert json.loads(lab.keeper(is_chosen=True).look(lab.now).settings) == {"optimizer.lr": 2e-4}
