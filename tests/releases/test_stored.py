"""What each release has written still opens: checkpoints, reports, decisions, invitations and tickets."""

from __future__ import annotations

import dataclasses
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import yaml

from actors.interface.counted_tokens import plain_ids
from actors.interface.spec import ParticipantSpec
from actors.participant.checkpoints import _clean_up, whole_checkpoints
from actors.participant.storage.acceptor_file import AcceptorFile
from actors.run_events.resuming import SettingChanged
from actors.shards.storage.part_saver import load_checkpoint
from actors.steps.rounds.commit_proposal import clip_factor
from actors.transport.connections.version import SOFTWARE
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity
from checkpoint.catalog import catalog
from checkpoint.commit import commit
from checkpoint.format.manifest import parse_manifest
from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.config.loading import as_dict, config_hash, load
from orchestrator.config.paths import with_absolute_paths
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.installation.versions import VERSION
from orchestrator.ledger.ledger_file import read_ledger
from orchestrator.migrations.setting_names import NEW_NAMES, RETIRED
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.participants.run_settings import flat
from orchestrator.run.participants.specs import initial_specs
from orchestrator.run.preparation.continued_config import load_for
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.telemetry.report.report import Report
from orchestrator.tickets.joining.ticket_config import joining_config, prepare
from orchestrator.tickets.site_tickets import site_genesis, site_specs
from orchestrator.tickets.ticket import Ticket
from tests.orchestrator.config.resolved import load_resolved
from tests.releases.conftest import FOLDER, only
from tests.sharding.support.engines import build_engine

RESUME = "checkpoint.resume=checkpoints"
FIRST = "h0000-c0000000003"


def resolved(*settings: str, events: list | None = None) -> RunConfig:
    """Return the config that `tessera simulate --config run.yaml` gives its participants."""
    config = resolve_config(with_absolute_paths(load_for("", "run.yaml", settings)))
    return resolve_checkpoint(config, ([] if events is None else events).append)


def resumed_losses(config: RunConfig, keys: tuple[bytes, ...] = ()) -> dict[str, float]:
    """Load the checkpoint as shards do, and train the remaining steps with their engines."""
    specs, begin = initial_specs(config), config.checkpoint.resumed
    engines = [build_engine(config.optimizer, model=config.model, stage=one.stage, seed=1) for one in specs]
    for number, engine in enumerate(engines):
        place = (config.checkpoint.resume, begin.timeline, begin.commit)
        load_checkpoint(engine, place, number, len(engines), reads=True, keys=keys)
    return trained_losses(engines, specs[0], range(begin.commit, config.train.steps))


def trained_losses(engines: list, spec: ParticipantSpec, steps: range) -> dict[str, float]:
    """Train the engines of all stages on a participant's data."""
    train = spec.train
    tokens, losses = spec.tokens(), {}
    for step in steps:
        total, samples = 0.0, np.stack([tokens.microbatch(step, index) for index in range(train.num_microbatches)])
        scale = 1 / float((samples[:, :, 1:] >= 0).mean())  # of conversations, only the answers count
        for index, sample in enumerate(samples):
            x, key = np.ascontiguousarray(plain_ids(sample[:, :-1])), (step, index)
            for engine in engines[:-1]:
                x = engine.forward(key, x, keep=True)
            result = engines[-1].loss(key, x, np.ascontiguousarray(sample[:, 1:]), scale / train.num_microbatches)
            total, gradient = total + scale * result.loss, result.gradient
            for engine in reversed(engines[:-1]):
                gradient = engine.backward(key, gradient)
        gradients = [engine.export_gradient() for engine in engines]
        norm = float(np.linalg.norm(np.concatenate(gradients).astype(np.float64)))
        for engine, gradient in zip(engines, gradients, strict=True):
            engine.apply(gradient, clip_factor(norm, spec.optimizer.max_grad_norm), step)
        losses[str(step + 1)] = total / train.num_microbatches
    return losses


@pytest.mark.slow
@pytest.mark.parametrize("stages", [2, 1])
def test_the_checkpoint_resumes_with_the_expected_losses(release: Path, one_rank: None, stages: int) -> None:
    events: list = []
    config = resolved(RESUME, f"layout.stages={stages}", events=events)
    assert config.codec.name == "dense"
    assert not [event for event in events if isinstance(event, SettingChanged)]
    expected = json.loads((release / "expected.json").read_text())
    later = {
        step: loss for step, loss in expected["loss_of_step"].items() if int(step) > expected["checkpoint_after_step"]
    }
    assert resumed_losses(config) == pytest.approx(later, abs=1e-6, rel=0)


def test_the_checkpoint_is_listed_and_verified(release: Path, capsys) -> None:
    assert main(["checkpoints", "checkpoints", "--verify", "--json"]) == 0
    (found,) = json.loads(capsys.readouterr().out)
    assert (found["state"], found["commit"], found["history"], found["timeline"]) == ("good", 3, 0, 0)
    assert (found["layout"]["zero"], found["layout"]["zero_stage"]) == (1, 1)
    manifest = (release / "checkpoints" / found["checkpoint"] / "manifest.json").read_bytes()
    assert parse_manifest(manifest).to_bytes() == manifest
    data = next((release / "checkpoints").rglob("*.distcp"))
    data.write_bytes(data.read_bytes()[:-1] + b"!")
    assert main(["checkpoints", "checkpoints", "--verify"]) == 1


@only("0275dc1")
@pytest.mark.parametrize(("run_id", "kept"), [("fixture", []), ("another", [FIRST])])
def test_a_run_writes_on_beside_format_1_and_deletes_only_its_own(release: Path, run_id: str, kept: list) -> None:
    config = resolved(RESUME, "checkpoint.url=checkpoints", f"run_id={run_id}", "checkpoint.last=1")
    assert (config.checkpoint.first_timeline, config.checkpoint.first_sample) == (1, 24)
    store, later = Store.open("checkpoints"), CheckpointId(1, 6)
    shutil.copytree(f"checkpoints/{FIRST}", f"checkpoints/{later.folder}", ignore=shutil.ignore_patterns("manifest*"))
    commit(store, dataclasses.replace(load_manifest(store, CheckpointId(0, 3)), id=later, run=run_id, version=2))
    assert whole_checkpoints("checkpoints") == ((1, 6), (0, 3))
    _clean_up(initial_specs(config)[0], store, later)
    assert [one.id.folder for one in catalog(store)] == [later.folder, *kept]


@only("0275dc1")
def test_format_1_is_compared_with_the_settings_and_data_of_the_run(release: Path) -> None:
    with pytest.raises(ConfigError, match=f"{FIRST} was written with model.hidden_size=32"):
        resolved(RESUME, "model.hidden_size=64")
    with pytest.raises(ConfigError, match=r"set data\.tokenizer=bytes"):
        resolved(RESUME, "data.tokenizer=bpe")
    stored = load_resolved("run.yaml", [RESUME, "data.fingerprint=90920406c5761c1a030b015e1326ab06"])
    assert resolve_checkpoint(resolve_config(with_absolute_paths(stored))).checkpoint.first_sample == 24
    (release / "corpus.txt").write_text("Another text. " * 500)
    events: list = []
    assert resolved(RESUME, events=events).checkpoint.first_sample == 24
    assert "the training goes on with sample 24" in events[-1].sentence


@only("0275dc1")
@pytest.mark.parametrize(
    ("line_end", "fingerprint"),
    [(b"\n", "f1083d50c5a624a326f99cb35452759b"), (b"\r\n", "477f24a057ddab11746362c69ed7df45")],
)
def test_format_1_resumes_only_with_its_trained_tokenizer(release: Path, line_end: bytes, fingerprint: str) -> None:
    """The fingerprints are those that the release gave these corpora."""
    corpus, path = release / "corpus.txt", release / "checkpoints" / FIRST / "manifest.json"
    corpus.write_bytes(corpus.read_bytes().replace(b"\n", line_end))
    manifest = parse_manifest(path.read_bytes())
    saved = yaml.safe_load(manifest.config)
    saved["model"]["vocab_size"] = 300
    saved["data"] |= {"tokenizer": "bpe", "vocab_size": 300, "fingerprint": fingerprint}
    changed = dataclasses.replace(manifest, config=yaml.safe_dump(saved), data_position={"fingerprint": fingerprint})
    path.write_bytes(changed.to_bytes())
    bpe = [RESUME, "data.tokenizer=bpe", "data.vocab_size=300"]
    if line_end == b"\n":
        assert resolved(*bpe).checkpoint.resume_commit == 3
    else:
        with pytest.raises(ConfigError, match=r"Set data\.tokenizer=") as error:
            resolved(*bpe)
        assert resolved(RESUME, str(error.value).partition("Set ")[2][:-1]).checkpoint.resume_commit == 3
    corpus.write_text(corpus.read_text()[:5000])
    with pytest.raises(ConfigError, match="resume once with the checkpoint's corpus"):
        resolved(*bpe)


def test_the_invitation_starts_the_same_participants(release: Path) -> None:
    config = resolved("mesh.invitation_dir=invitation")
    specs = site_specs(config)
    assert [(spec.run_id, spec.name) for spec in specs] == [("fixture", "rapid-goose"), ("fixture", "calm-kestrel")]
    one, other = (Identity.load_or_create(Path(spec.folder)) for spec in specs)
    assert RunCrypto(one, "fixture").certified(other.peer_id, RunCrypto(other, "fixture").credential)


@only("4e95974", "b4e46d0")
def test_invitation_and_ticket_give_the_settings_that_the_release_has_signed(release: Path) -> None:
    signed = Genesis.from_dict(json.loads((release / "decisions.jsonl").read_text().splitlines()[0])["genesis"])
    config = resolved("mesh.invitation_dir=invitation")
    genesis = site_genesis(config)
    genesis.check()
    assert genesis.config_hash == signed.config_hash
    ticket = Ticket.decode((release / "ticket.txt").read_text())
    guest = resolve_config(joining_config(ticket, prepare(ticket), []))
    assert config_hash(guest) == signed.config_hash
    (spec,) = site_specs(guest)
    host, joined = (Identity.load_or_create(Path(path)) for path in ("invitation/rapid-goose", spec.folder))
    assert RunCrypto(host, "fixture").certified(joined.peer_id, RunCrypto(joined, "fixture").credential)
    with pytest.raises(ConfigError, match=r"would change layout\.threads on this machine"):
        joining_config(dataclasses.replace(ticket, settings={"layout.threads": 99}), prepare(ticket), [])


def test_the_report_is_verified_or_said_to_have_no_signatures(release: Path, capsys) -> None:
    code = main(["verify", "."])
    out, err = capsys.readouterr()
    if (release / "decisions.jsonl").exists():
        assert code == 0 and "The report says the same as the decisions" in out
    else:
        assert code == 2 and "The first release and `tessera reference` write none" in err


@only("4e95974")
def test_a_report_cannot_claim_a_setting_that_was_not_signed(release: Path, capsys) -> None:
    report = json.loads((release / "report.json").read_text())
    report["config"]["model"] |= {"lora_rank": 8, "width": 64, "pretrained": ".../model"}
    (release / "report.json").write_text(json.dumps(report))
    assert main(["verify", ".", "--json"]) == 1
    assert [text.split()[0] for text in json.loads(capsys.readouterr().out)["problems"]] == [
        "model.lora_rank",
        "model.width",
    ]


def test_a_report_has_all_fields_of_the_release(release: Path) -> None:
    then = json.loads((release / "report.json").read_text())
    Report("fixture", config=as_dict(load("run.yaml"))).write(release)
    now = json.loads((release / "report.json").read_text())
    for part in ("config", "versions"):
        assert {NEW_NAMES.get(key, key) for key, _ in flat(then[part])} - RETIRED.keys() <= dict(flat(now[part])).keys()
    assert then.keys() <= now.keys() and then["totals"].keys() <= now["totals"].keys()


def test_the_handshake_names_the_version_of_the_package() -> None:
    assert SOFTWARE == VERSION


@only("4e95974", "b4e46d0")
def test_the_vote_file_has_the_decisions_that_were_signed(release: Path) -> None:
    vote, (_, proven) = AcceptorFile(release / "vote" / "vote", "fixture").read(), read_ledger(release)
    assert (vote.decision, vote.proof, vote.view_changes) == (proven[3].decision, proven[3].proof, (proven[0],))
    assert vote.accepted.decision.digest == proven[4].decision.digest


def test_decisions_of_format_3_are_verified_with_their_rounds(capsys) -> None:
    assert main(["verify", str(FOLDER / "local_steps"), "--json"]) == 0
    answer = json.loads(capsys.readouterr().out)
    assert (answer["decisions"], answer["steps"], answer["problems"]) == (13, 63, [])
    assert sum(one["microbatches"] for one in answer["contributions"]) == 63 * 4 * 2
    assert all(one["confirmed"] == one["work"] for one in answer["contributions"])


def test_decisions_of_format_4_are_verified_from_the_first_that_the_guest_saw(capsys) -> None:
    assert main(["verify", str(FOLDER / "guest"), "--json"]) == 0
    answer = json.loads(capsys.readouterr().out)
    assert (answer["decisions"], answer["steps"], answer["trusted_decisions"]) == (12, 20, [20])


def test_thin_decisions_are_verified_and_their_vote_file_opens(capsys) -> None:
    assert main(["verify", str(FOLDER / "thin"), "--json"]) == 0
    answer = json.loads(capsys.readouterr().out)
    assert (answer["decisions"], answer["steps"], answer["finished"]) == (11, 4, True)
    assert sum(one["microbatches"] for one in answer["contributions"]) == 4 * 68 * 2
    vote, (_, proven) = AcceptorFile(FOLDER / "thin" / "vote" / "vote", "fixture").read(), read_ledger(FOLDER / "thin")
    assert (vote.decision, vote.accepted.decision) == (proven[4].decision, proven[5].decision)
    assert [one.decision for one in vote.view_changes] == [proven[0].decision, proven[2].decision]
