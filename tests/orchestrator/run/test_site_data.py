"""Sites of one run compare their training data, wherever it lies; a site may have none."""

from __future__ import annotations

import io
import json
import os
import pickle
from collections.abc import Callable
from pathlib import Path

import pytest

from orchestrator.config.loading import config_hash
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.errors import DataError
from orchestrator.data.tokens.bpe import train_bpe
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.participants.specs import participant_spec
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.tickets.invitations import write_invitation
from orchestrator.tickets.roster import ROSTER
from tests.orchestrator.config.resolved import load_resolved
from tests.releases.rosters import store_as_released

TEXT = "".join(f"Line {number} of a small corpus, déjà vu.\n" for number in range(200))
ADDRESSES = ["203.0.113.5:7000", "203.0.113.6:7000"]


class Site:
    """A folder with a corpus, a tokenizer and a cache, as on a machine of its own."""

    def __init__(self, folder: Path, text: str = TEXT) -> None:
        folder.mkdir()
        self.folder = folder
        (folder / "corpus.txt").write_text(text, encoding="utf-8")
        (folder / "tokenizer.json").write_text(train_bpe([TEXT.encode()], 300).dump())

    def config(self, *settings: str) -> RunConfig:
        """Return the run config with the paths of this site."""
        own = [f"data.source={self.folder}/corpus.txt", f"data.cache={self.folder}/cache", "train.seq_len=16"]
        return load_resolved(
            None, ["run_id=r", "layout.stages=2", "layout.replicas=1", "layout.max_model_share=1", *own, *settings]
        )

    def tokenizer(self) -> str:
        """Return the setting for its tokenizer."""
        return f"data.tokenizer={self.folder}/tokenizer.json"


@pytest.fixture
def first(tmp_path: Path) -> Site:
    """The site that invites."""
    return Site(tmp_path / "first")


def invite(site: Site, *settings: str) -> str:
    """Invite the participants of two sites; return the setting with which the other one takes part."""
    folder = site.folder / "invitation"
    write_invitation(resolve_config(site.config(*settings)), folder, ADDRESSES)
    return f"mesh.invitation_dir={folder}"


def refusal(config: RunConfig) -> str:
    with pytest.raises(ConfigError) as caught:
        resolve_config(config)
    assert "\n" not in str(caught.value)
    return str(caught.value)


def test_sites_with_the_same_text_and_tokenizer_agree_wherever_both_lie(first: Site, tmp_path: Path) -> None:
    other = Site(tmp_path / "elsewhere")
    (other.folder / "corpus.txt").write_text(TEXT, encoding="utf-16", newline="\r\n")
    os.utime(other.folder / "corpus.txt", (1, 1))
    definition = json.loads((other.folder / "tokenizer.json").read_text())
    (other.folder / "tokenizer.json").write_text(json.dumps(definition, indent=1, sort_keys=True))
    invitation = invite(first, first.tokenizer())
    here = resolve_config(first.config(first.tokenizer(), invitation))
    there = resolve_config(other.config(other.tokenizer(), invitation))
    assert here.data.fingerprint == there.data.fingerprint
    assert config_hash(here) == config_hash(there)


def _other_text(site: Site) -> list[str]:
    (site.folder / "corpus.txt").write_text(TEXT.replace("small", "large"), encoding="utf-8")
    return [site.tokenizer()]


def _other_tokenizer(site: Site) -> list[str]:
    (site.folder / "tokenizer.json").write_text(train_bpe([TEXT.encode()], 290).dump())
    return [site.tokenizer()]


def _bytes(site: Site) -> list[str]:
    return ["data.tokenizer=bytes"]


def _other_split(site: Site) -> list[str]:
    return [site.tokenizer(), "data.holdout=0.2"]


@pytest.mark.parametrize(
    ("change", "what"),
    [
        (_other_text, "the documents differ"),
        (_other_tokenizer, "the documents are the same, but the tokenizers differ"),
        (_bytes, "the documents are the same, but the tokenizers differ"),
        (_other_split, "the tokens are the same, but train.seq_len or data.holdout differ"),
    ],
)
def test_a_site_with_other_data_is_refused_with_both_fingerprints(
    first: Site, tmp_path: Path, change: Callable[[Site], list[str]], what: str
) -> None:
    invitation = invite(first, first.tokenizer())
    expected = resolve_config(first.config(first.tokenizer())).data.fingerprint
    other = Site(tmp_path / "other")
    settings = change(other)
    own = resolve_config(other.config(*settings)).data.fingerprint
    for given in (invitation, f"data.fingerprint={expected}"):
        said = refusal(other.config(*settings, given))
        assert f"it has the fingerprint {own}, the run {expected}; {what}." in said
        assert str(other.folder / "corpus.txt") in said


def test_a_site_without_a_corpus_takes_part_with_what_the_invitation_says(first: Site, tmp_path: Path) -> None:
    invitation = invite(first, first.tokenizer())
    here = resolve_config(first.config(first.tokenizer(), invitation))
    there = resolve_config(Site(tmp_path / "empty").config("data.source=none", invitation))
    assert there.model == here.model
    assert there.data.fingerprint == here.data.fingerprint
    assert there.data.tokenizer_hash == here.data.tokenizer_hash
    assert config_hash(here) == config_hash(there)
    opener = participant_spec(there, "amber-otter", 0, 0).tokens
    assert pickle.loads(pickle.dumps(opener))() is None


def test_sites_that_train_on_the_standard_library_need_the_same_python(first: Site) -> None:
    said = refusal(first.config("data.source=stdlib", f"data.fingerprint={'0' * 32}"))
    assert "the documents differ. Use the same data at every site (stdlib needs the same Python release)" in said


def test_a_run_needs_a_corpus_somewhere(first: Site) -> None:
    assert refusal(first.config("data.source=none")) == (
        "data.source=none needs mesh.invitation_dir: another site must have the corpus."
    )


@pytest.mark.parametrize(
    "data",
    [None, {}, {"fingerprint": "", "vocab_size": 5}, {"fingerprint": "", "vocab_size": "5", "tokenizer_hash": ""}],
)
def test_a_roster_must_describe_the_data(first: Site, data: object) -> None:
    invitation = invite(first)
    store_as_released(first.folder / "invitation")  # today, the tickets describe them
    path = first.folder / "invitation" / ROSTER
    path.write_text(json.dumps({**json.loads(path.read_text()), "data": data}))
    assert "cannot be read as a roster" in refusal(first.config(invitation))


def test_the_start_says_in_one_line_what_was_found(first: Site) -> None:
    for tokenising in (f"Tokenising {first.folder}/corpus.txt, once on this machine ...\n", ""):
        out = io.StringIO()
        resolve_config(first.config("train.steps=7"), PlainConsole(file=out, width=40))
        lines = out.getvalue()
        assert lines.startswith(tokenising)
        found, outlook = lines.removeprefix(tokenising).splitlines(keepends=True)
    assert "LlamaForCausalLM" in outlook
    assert found == (
        "Training data: 1 document, 7.69 kB, 7.69k tokens. The run makes 2 passes over them. It begins with: Line 0 of "
        "a small corpus, déjà vu. Line 1 of a small corpus…\n"
    )


def test_a_corpus_that_cannot_be_read_ends_the_start(first: Site) -> None:
    (first.folder / "corpus.txt").write_bytes(bytes(1000))
    with pytest.raises(DataError, match="is not text"):
        resolve_config(first.config())
