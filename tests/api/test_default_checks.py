"""With the default settings, a run is exact, removes a faulty replica, and never finishes with a spoiled model."""

import json
from pathlib import Path

import pytest

import tessera
from actors.lies.cheats import Cheater
from orchestrator.cli.main import main
from tests.integration.tuning import write_base

pytestmark = pytest.mark.slow

TINY = {
    **{"model.hidden_size": 32, "model.num_layers": 2, "model.num_heads": 2, "model.num_kv_heads": 2},
    **{"model.intermediate_size": 64, "layout.stages": 2, "layout.replicas": 3},
    **{"train.steps": 12, "train.seq_len": 32, "train.microbatch_size": 2, "train.num_microbatches": 6},
}
FINDINGS = ("convicted", "work-disputed", "part-refused")


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "text.txt").write_text(" ".join(f"{number} and {number**2}." for number in range(3000)))


class Findings(tessera.Callback):
    def __init__(self):
        self.kinds = []

    def on_event(self, event):
        if event.kind in FINDINGS:
            self.kinds.append(event.kind)


def simulate(settings=None, faults=()):
    findings = Findings()
    given = TINY | {"data.source": "text.txt"} | (settings or {})
    return tessera.testing.simulate(None, given, faults=faults, callbacks=[findings]), findings.kinds


def plain_losses():
    """One process with the whole model, so that no codec takes part."""
    one = {"data.source": "text.txt", "layout.stages": 1, "layout.replicas": 1}
    return tessera.testing.reference(None, TINY | one).losses


@pytest.mark.parametrize("who", ["stage-0/0", "stage-1/1"])
def test_a_replica_that_sends_noise_is_convicted_and_changes_no_loss(who):
    result, findings = simulate(faults=[f"lie {who} noise at step 2"])
    assert findings.count("convicted") == 1
    assert result.losses == pytest.approx(plain_losses(), rel=1e-5)


@pytest.mark.parametrize("lie", ["stage-0/0 noise", "stage-1/1 flip", "stage-1/0 hundredfold"])
def test_two_replicas_that_keep_disagreeing_end_the_run(lie):
    with pytest.raises(tessera.RunError, match=r"different results for stage \d, at least since step 2,") as error:
        simulate({"layout.replicas": 2}, [f"lie {lie} at step 2"])
    assert len(error.value.result.losses) <= 7


def test_a_run_that_begins_without_twins_checks_those_who_join():
    faults = ["join x4 at step 1", "lie stage-0/0 noise at step 10"]
    result, findings = simulate({"layout.replicas": 1}, faults)
    assert findings.count("convicted") == 1
    assert result.losses == pytest.approx(plain_losses(), rel=1e-5)


def test_checks_of_all_passes_change_no_loss_while_replicas_die_and_join():
    faults = ["kill stage-0/1 at step 2 forward", "kill stage-1/0 at step 4 backward", "join at step 5"]
    result, findings = simulate({"consensus.check_share": 1}, faults)
    assert findings == []
    assert result.losses == pytest.approx(plain_losses(), rel=1e-5)


MIXED_TYPES = {"local.overrides": [{"who": "stage-0/0", "dtype": "bf16"}, {"who": "stage-1/1", "dtype": "bf16"}]}


@pytest.mark.parametrize(
    "settings",
    [MIXED_TYPES | {"layout.replicas": 2}, MIXED_TYPES | {"mesh.profile": "wan", "averaging.interval": 4}],
    ids=["two replicas", "8 bits and local steps"],
)
def test_honest_replicas_of_different_types_agree(settings):
    result, findings = simulate(settings | {"consensus.check_share": 1})
    assert (result.outcome, findings) == ("finished", [])


@pytest.mark.parametrize(("passes", "expected"), [(2, []), (1000, ["convicted"])])
def test_a_small_difference_convicts_only_if_it_recurs(passes, expected, monkeypatch):
    """An honest replica in bf16 has such a difference when a token goes to another expert."""
    factors = iter([1.3] * passes)
    monkeypatch.setattr(Cheater, "_distort", lambda self, values, is_gradient: values * next(factors, 1.0))
    _, findings = simulate({"consensus.check_share": 1, "train.steps": 5}, ["lie stage-0/0 noise at step 1"])
    assert findings == expected


def test_over_the_internet_a_wide_model_is_a_plain_llama_and_the_start_names_the_rounding(capsys):
    wide = {"model.hidden_size": 256, "mesh.profile": "wan", "layout.replicas": 1, "train.steps": 1}
    result = tessera.testing.simulate(None, TINY | wide | {"data.source": "text.txt"}, progress=True)
    assert capsys.readouterr().out.count("rounded to 8 bits") == 1
    assert main(["export", result.checkpoint, "exported"]) == 0
    exported = json.loads(Path("exported/config.json").read_text())
    assert exported["model_type"] == "llama" and "auto_map" not in exported


@pytest.mark.parametrize("settings", [{"model.lora_dropout": 0.5}, {"model.frozen": "nf4"}], ids=str)
def test_honest_replicas_of_a_fine_tuning_agree(settings):
    write_base(hidden_size=64, intermediate_size=128)
    findings = Findings()
    given = {key: value for key, value in TINY.items() if not key.startswith("model.")} | settings
    given |= {"model.pretrained": "base", "model.lora_rank": 4, "data.source": "text.txt", "train.steps": 4}
    given |= {"consensus.check_share": 1, "local.overrides": [{"who": "stage-1/0", "dtype": "bf16"}]}
    assert tessera.testing.simulate(None, given, callbacks=[findings]).outcome == "finished"
    assert findings.kinds == []
