"""How a sealed run begins: its trustees in configs, invitations and tickets."""

from __future__ import annotations

import contextlib
import json
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from actors.interface.errors import CannotStartError
from actors.participant.storage.stable_storage import BEGAN
from checkpoint.format.names import CheckpointId
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.storage.store import Store
from orchestrator.artifacts.seals import sealed_run
from orchestrator.artifacts.seals.sealed_run import announce, readers, without_driver
from orchestrator.cli.main import main
from orchestrator.config.loading import config_hash, load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.checkpoints.store_choice import with_store
from orchestrator.run.features.mirrored_checkpoints import CommonStore
from orchestrator.tickets.guest_store import store_settings, with_store_if_there
from orchestrator.tickets.invitations import write_invitation
from orchestrator.tickets.joining.ticket_config import joining_config, prepare
from orchestrator.tickets.site_tickets import site_genesis
from orchestrator.trustees import owner_hooks
from orchestrator.trustees.key_folder import KeyFolder, TrusteeError, own_public_key, played_keys
from orchestrator.trustees.stored_runs import StoredRuns
from tests.checkpoint.support.small_checkpoint import save
from tests.orchestrator.config.resolved import load_resolved
from tests.orchestrator.tickets.test_invitations import HOMES, TWO
from tests.orchestrator.tickets.test_tickets import issue, network  # noqa: F401

ADA = str(PrivateKey("ada").public)


@pytest.fixture(autouse=True)
def own_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)


def resolved(*settings: str) -> RunConfig:
    return resolve_checkpoint(load_resolved(None, [*TWO, "data.fingerprint=f", *settings]))


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunConfig:
    """A sealed run that has begun at a site without the owner's keys."""
    sealed = [f"checkpoint.trustees=[owner,{ADA}]", f"checkpoint.url={tmp_path}/store", "checkpoint.keep_every_n=500"]
    write_invitation(load(None, [*TWO, *sealed]), tmp_path / "bundle", HOMES)
    owner = own_public_key()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "elsewhere"))
    config = resolved(*sealed, f"mesh.invitation_dir={tmp_path}/bundle")
    assert (config.checkpoint.trustees, config.checkpoint.owner, played_keys()) == ([owner, ADA], owner, [])
    announce(config, site_genesis(config))
    return config


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ([f"checkpoint.trustees=[{ADA[:-1]}]"], "characters are missing or changed"),
        (["checkpoint.trustees=ada,bo"], r"Write a list, \[a, b\]"),
        (["checkpoint.trustees=[a,a]"], "none twice"),
        (["checkpoint.trustees=[a,b]", "checkpoint.threshold=3"], "needs at least as many"),
    ],
)
def test_unusable_trustees_are_refused(settings: list[str], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        resolved(*settings)


def test_a_run_says_who_can_read_its_model() -> None:
    assert "can read the whole model" in readers(resolved("checkpoint.url=kept").checkpoint)
    assert not Path("state").exists(), "a run without trustees makes no key"
    assert "you are their only trustee" in readers(
        resolved("checkpoint.url=kept", "checkpoint.trustees=owner").checkpoint
    )
    said = readers(resolved("checkpoint.url=kept", f"checkpoint.trustees=[owner,{ADA}]").checkpoint)
    assert "2 of the trustees owner, ada" in said and f"--owner {own_public_key()}" in said
    alone = resolved("checkpoint.url=kept", "checkpoint.trustees=owner").checkpoint
    assert without_driver(alone)[1:] == ["  tessera trustee run owner kept"]


OPEN = ["layout.reserved_stages=[-1]", "averaging.interval=4", "layout.max_model_share=1"]


def test_an_invitation_seals_unasked_and_says_which_key_opens_the_model(tmp_path, monkeypatch, capsys):
    Path("corpus.txt").write_text("some text of a small corpus\n" * 500)
    addresses = [f"--address={address}" for address in HOMES]
    settings = [*TWO, "model.vocab_size=0", "data.source=corpus.txt", "checkpoint.url=store"]
    assert main(["invite", "--out=bundle", *addresses, *settings]) == 0
    owner = KeyFolder.load("owner")
    (line,) = (line for line in capsys.readouterr().out.splitlines() if "sealed" in line)
    assert str(owner.path) in line
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "elsewhere"))
    site = resolved("checkpoint.url=store", "mesh.invitation_dir=bundle").checkpoint
    assert site.trustees == [str(owner.key.public)] and not played_keys()


def test_a_site_that_names_no_trustees_takes_those_of_its_invitation(tmp_path):
    sealed = [f"checkpoint.trustees=[owner,{ADA}]", "checkpoint.threshold=1"]
    write_invitation(load(None, [*TWO, *sealed]), tmp_path / "bundle", HOMES)
    site = ["checkpoint.url=store", "mesh.invitation_dir=bundle"]
    assert resolved(*site).checkpoint == resolved(*site, *sealed).checkpoint


def test_the_plain_invitation_of_an_earlier_release_stays_plain_also_if_it_is_made_again(tmp_path):
    write_invitation(load(None, TWO), tmp_path / "bundle", HOMES)
    roster = json.loads(Path("bundle/roster.json").read_text())
    del roster["sealed"]
    Path("bundle/roster.json").write_text(json.dumps(roster))
    write_invitation(load(None, TWO), tmp_path / "bundle", HOMES)
    assert not resolved("checkpoint.url=store", "mesh.invitation_dir=bundle").checkpoint.is_sealed


def test_an_open_run_is_sealed_unasked_unless_it_has_begun_plain():
    settings = resolved(*OPEN, "checkpoint.url=store")
    assert settings.checkpoint.trustees == [own_public_key()]
    for layout, is_sealed in (({"reserved_stages": [-1]}, False), ({"reserved_stages": []}, True)):
        with patch.object(sealed_run, "saved_settings", return_value={"layout": layout}):
            resumed = sealed_run.with_trustees(load(None, [*TWO, *OPEN, "checkpoint.url=store"]), Mock(seal=None))
        assert resumed.checkpoint.is_sealed == is_sealed


def test_a_site_starts_without_a_store_only_if_others_save_its_stages_or_its_run_is_under_way(tmp_path):
    replicas = [*TWO, "layout.replicas=2"]
    members = write_invitation(load(None, replicas), tmp_path / "bundle", [f"192.0.2.{n}:7000" for n in range(1, 5)])
    first, second = ([one.name for one in members if one.stage == stage] for stage in (0, 1))

    def start(*names):
        site = ["data.fingerprint=f", "mesh.invitation_dir=bundle", f"mesh.participants=[{','.join(names)}]"]
        return with_store(load_resolved(None, [*replicas, *site]), print)

    for names in ([], [first[0]], [first[1], second[0]]):
        with pytest.raises(ConfigError, match=r"would not keep its model: set checkpoint\.url"):
            start(*names)
    start(first[1], second[1])
    (tmp_path / "bundle" / first[0] / BEGAN).write_text("0")
    start(first[0])


@pytest.mark.parametrize(("sees", "starts"), [("TFFT", True), ("TTFF", False), ("TT--", True)])
def test_an_open_run_starts_only_if_each_stage_sees_its_folder(tmp_path, sees, starts):
    def participant(number, answer):
        call = Future()
        call.set_exception(OSError()) if answer == "-" else call.set_result(answer == "T")
        actor = Mock(**{"on_disk.remote.return_value.future.return_value": call})
        return SimpleNamespace(actor=actor, spec=Mock(stage=Mock(index=number // 2)))

    Path("store").mkdir()
    check = CommonStore(Mock(participants=[participant(*entry) for entry in enumerate(sees)]))
    with contextlib.nullcontext() if starts else pytest.raises(CannotStartError, match="stage 1 do not share"):
        check.begin(resolved(*OPEN, "checkpoint.url=store"), None)
    assert not list(Path("store").glob(".*"))


def test_an_invited_site_shows_trustees_who_owns_the_run(site: RunConfig) -> None:
    (run,) = StoredRuns(Store.open(site.checkpoint.url)).named("r")
    assert (str(run.owner), run.genesis.config_hash) == (site.checkpoint.owner, config_hash(site))


def test_a_guest_seals_for_the_same_trustees_and_writes_only_where_the_run_is(site: RunConfig, tmp_path: Path) -> None:
    said: list[str] = []
    ticket = issue(site, tmp_path)
    ticket.settings.update(store_settings(site.checkpoint, said.append))
    guest = joining_config(ticket, prepare(ticket), [])
    assert not guest.checkpoint.url and guest.checkpoint.keep_every_n == 500
    assert (guest.checkpoint.trustees, guest.checkpoint.owner) == (site.checkpoint.trustees, site.checkpoint.owner)
    assert with_store_if_there(guest, ticket.settings, "g", said.append).checkpoint.url == site.checkpoint.url
    aimed = {"checkpoint.url": str(tmp_path / "documents")}
    assert not with_store_if_there(guest, aimed, "g", said.append).checkpoint.url
    assert "writes no checkpoints" in said[-1] and not Path("documents").exists()
    with pytest.raises(ConfigError, match="decided by the run"):
        joining_config(ticket, prepare(ticket), ["checkpoint.trustees=[me]"])


def test_no_ticket_names_a_store_with_plain_checkpoints(site: RunConfig, tmp_path: Path) -> None:
    plain, said = resolved(f"checkpoint.url={tmp_path}/plain"), list[str]()
    assert not store_settings(plain.checkpoint, said.append)
    save(Store.open(site.checkpoint.url), CheckpointId(0, 1))
    assert "checkpoint.url" not in store_settings(site.checkpoint, said.append) and "not sealed" in said[-1]
    assert "anybody there can read, such as t0000-c0000000001" in readers(site.checkpoint)
    Store.open(site.checkpoint.url).delete([CheckpointId(0, 1).manifest])
    assert "checkpoint.url" not in store_settings(site.checkpoint, said.append), "an unfinished one is readable, too"
    (ticket := issue(plain, tmp_path)).settings.update({"checkpoint.url": plain.checkpoint.url})
    with pytest.raises(ConfigError, match="No honest one does"):
        joining_config(ticket, prepare(ticket), [])


def test_a_key_is_made_once_and_a_damaged_or_readable_one_is_refused() -> None:
    folder = KeyFolder.load_or_create("keys/ada")
    assert KeyFolder.load_or_create("keys/ada/trustee.key") == folder
    path = folder.path / "trustee.key"
    path.write_text(path.read_text().replace(folder.key.secret.hex()[2:10], "0" * 8))
    with pytest.raises(TrusteeError, match="Restore it"):
        KeyFolder.load_or_create("keys/ada")
    path.chmod(0o644)
    with pytest.raises(TrusteeError, match="chmod 600"):
        KeyFolder.load("keys/ada")


def test_the_keys_of_a_site_do_not_answer_for_the_run_of_another_owner(site: RunConfig, monkeypatch) -> None:
    resolved("checkpoint.trustees=[owner]")  # an own training, before
    monkeypatch.setattr(owner_hooks, "Trustee", lambda *given: pytest.fail("a key is played"))
    with sealed_run.played_trustees(site, is_chosen=True):
        assert played_keys() and not without_driver(site.checkpoint)


def test_an_invitation_says_who_can_read_the_model_and_what_its_trustee_runs() -> None:
    lines = sealed_run.invitation_readers(load(None, [*TWO, "checkpoint.trustees=[owner]", "checkpoint.url=/store"]))
    assert "keep a copy of" in lines[0] and lines[-1] == "  tessera trustee run owner /store"
