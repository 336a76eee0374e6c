"""A founder passes the checks before the cut, and cannot start her stage all the same. It needs no root."""

from __future__ import annotations

import shutil

import pytest

from benchmarks.testbed.loopback_club import loopback_club
from tests.orchestrator.data.chat.models import model_folder
from tests.ports import free_ports
from tests.sharding.pretrained.models import save_model

pytestmark = pytest.mark.system
OWN = "model.pretrained=./model"


def test_the_club_says_why_and_cuts_again_and_trains_once_she_has_mended_it(tmp_path, forking):
    source = tmp_path / "model"
    save_model(source, "llama 2", num_hidden_layers=6, vocab_size=512, tie_word_embeddings=True)
    model_folder(source)
    with loopback_club({name: tmp_path / name for name in ("Olga", "Ada", "Bo")}, forking) as club:
        olga, ada, bo = club.friends
        for one in club.friends:
            shutil.copytree(source, one.folder / "model")
        club.begin(OWN, "train.seq_len=128", "--port", str(free_ports(1)[0]))
        club.invite(ada, OWN)
        club.wait(lambda: olga.has_said("2 of the 3"), "Ada's offer")
        (ada.folder / "model" / "model.safetensors").unlink()
        failing = ada.process
        club.consents = False
        club.invite(bo, OWN)

        def misses_her_weights():
            ada.consent()
            return ada.has_said("asks replicas for the weights")

        # Only a run that has not begun is cut again. It cannot begin before Bo agrees, however slow Ada's machine is.
        club.wait(misses_her_weights, "Ada's shards")
        club.consents = True
        club.wait(lambda: olga.has_said("The stages are cut again."), "the new cut")
        assert failing.wait(300) and ada.has_said("repeat this command")
        assert "Ada could not start" in olga.said() and "model" in olga.said().partition("could not start")[2]
        shutil.copy(source / "model.safetensors", ada.folder / "model")
        ada.switch_on()
        club.train_until(2)
