"""How a sealed run begins: its trustees in configs, invitations and tickets."""

from __future__ import annotations

from pathlib import Path

import pytest

from checkpoint.format.names import CheckpointId
from checkpoint.sealing.keys import PrivateKey
from checkpoint.storage.store import Store
from orchestrator.cli.joining.join import joining_config, prepare
from orchestrator.config.loading import config_hash, load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.participants.founding import genesis_of
from orchestrator.run.participants.guest_store import store_settings, with_store_if_there
from orchestrator.run.participants.invitations import read_founding, write_invitation
from orchestrator.trustee import sealed_run
from orchestrator.trustee.key_folder import KeyFolder, TrusteeError, own_public_key, played_keys
from orchestrator.trustee.sealed_run import announce, readers, without_driver
from orchestrator.trustee.stored_runs import StoredRuns
from tests.checkpoint.support.small_checkpoint import save
from tests.orchestrator.run.test_invitations import HOMES, TWO
from tests.orchestrator.run.test_tickets import issue, network  # noqa: F401

ADA = str(PrivateKey("ada").public)


@pytest.fixture(autouse=True)
def own_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)


def resolved(*settings: str) -> RunConfig:
    return resolve_checkpoint(load(None, [*TWO, "data.fingerprint=f", *settings]))


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunConfig:
    """A sealed run that has begun at a site without the owner's keys."""
    sealed = [f"checkpoint.trustees=[owner,{ADA}]", f"checkpoint.url={tmp_path}/store", "checkpoint.keep_every_n=500"]
    members, owner = write_invitation(load(None, [*TWO, *sealed]), tmp_path / "bundle", HOMES), own_public_key()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "elsewhere"))
    config = resolved(*sealed, f"mesh.invitation_dir={tmp_path}/bundle")
    assert (config.checkpoint.trustees, config.checkpoint.owner, played_keys()) == ([owner, ADA], owner, [])
    announce(config, genesis_of(config, members, *read_founding(config, members)))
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
    monkeypatch.setattr(sealed_run, "Trustee", lambda *given: pytest.fail("a key is played"))
    with sealed_run.played_trustees(site, is_chosen=True):
        assert played_keys() and not without_driver(site.checkpoint)


def test_an_invitation_says_who_can_read_the_model_and_what_its_trustee_runs() -> None:
    lines = sealed_run.invitation_readers(load(None, [*TWO, "checkpoint.trustees=[owner]", "checkpoint.url=/store"]))
    assert "Keep a copy of" in lines[0] and lines[-1] == "  tessera trustee run owner /store"
