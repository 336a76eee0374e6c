"""Own sources and callbacks, and how parts of a script are told apart."""

from __future__ import annotations

import json
import runpy
import threading
from pathlib import Path

import numpy as np
import pytest

import tessera
from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.data.samples.source import describe
from sharding.parts import PartError, find_part
from tessera.own_parts import prepared
from tests.system.conftest import SMALL

EXAMPLES = Path(__file__).parents[2] / "examples"
CHAT = [{"role": "user", "content": "2+2?"}, {"role": "assistant", "content": "4"}]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def described(*settings: str):
    config = prepared(load(None, ["data.source=part:own", "train.seq_len=32", *settings]))
    return describe(config.data, config.train)


@pytest.mark.slow
def test_the_command_line_trains_on_the_examples_source_until_the_examples_callback_stops_it(register, capfd) -> None:
    register("source", "sums", runpy.run_path(str(EXAMPLES / "own_source.py"))["sums"])
    register("callback", "stop", runpy.run_path(str(EXAMPLES / "own_callback.py"))["StopAtLoss"])
    settings = ["data.source=part:sums", "telemetry.callbacks=[stop]", "optimizer.lr=0.05", "run_id=x"]
    assert main(["reference", *SMALL, *settings]) == 130
    losses = [step["loss"] for step in json.loads(Path("outputs/x-reference/report.json").read_text())["steps"]]
    assert losses[-1] < 4.5 <= min(losses[:-1])
    printed = capfd.readouterr().out
    assert "/sources/sums-" in printed and f"step {len(losses)}: loss {losses[-1]:.3f}\n" in printed


def test_a_source_gives_the_data_of_a_file_with_the_same_documents(register) -> None:
    texts = [f"Größe {number}\nund mehr" for number in range(200)]
    Path("texts.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    register("source", "own", lambda: [*texts[:100], texts[100].encode(), *({"text": text} for text in texts[101:])])
    assert described().fingerprint == described().fingerprint == described("data.source=texts.jsonl").fingerprint
    assert len(list(Path("cache").rglob("own-*"))) == 1


def test_a_source_may_yield_token_ids(register) -> None:
    register("source", "own", lambda: [np.arange(200)] * 50)
    assert described().tokens == 10000
    mixed = described(
        "data.source=stdlib", "data.mix=[{source: 'part:own'}, {source: 'example:facts'}]", "train.seq_len=128"
    )
    assert mixed.parts[0][2].tokens == 10000


def test_a_source_may_yield_conversations(register) -> None:
    register("source", "own", lambda: [[CHAT[0], {**CHAT[1], "content": str(number)}] for number in range(40)])
    assert described("train.seq_len=64").conversations is not None


@pytest.mark.parametrize(
    ("source", "sentence"),
    [
        (list, "has yielded nothing"),
        (lambda: (1 / number for number in [0]), "has failed: ZeroDivisionError"),
        (lambda: ["text", [1, 2]], r"Document 2 of the source 'own' is \[1, 2\], but must be a text"),
        (lambda: [[1, -2]], "must be a sequence of token ids"),
        (lambda: [None], "is None"),
        (threading.Lock().acquire, "cannot be sent to another process"),
    ],
)
def test_a_source_that_cannot_be_used_is_one_sentence_and_leaves_no_file(register, source, sentence: str) -> None:
    register("source", "own", source)
    with pytest.raises(PartError, match=sentence):
        described()
    assert not list(Path("cache").glob("*/sources/*"))


def test_a_block_of_a_notebook_has_a_hash_of_what_it_uses_and_of_nothing_else(register) -> None:
    cell = "SCALE = 2\nSTEPS = 5\ndef f(x): return SCALE * x\nclass Block:\n    def forward(self, x): return f(x) + 1\n"

    def hashed(code: str) -> str:
        names = {"__name__": "__main__"}
        exec(code, names)
        register("block", "own", names["Block"])
        return find_part("block", "own").source_hash

    assert hashed(cell) == hashed("\n\n" + cell.replace("STEPS = 5", "STEPS = 6"))
    changes = [("", ""), ("SCALE = 2", "SCALE = 3"), ("SCALE * x", "SCALE + x"), ("+ 1", "+ 2")]
    assert len({hashed(cell.replace(*change)) for change in changes}) == len(changes)


def test_a_part_has_a_kind_and_a_plain_name() -> None:
    for kind, name in (("layer", "moe"), ("block", "my.module:Block"), ("block", "../x")):
        with pytest.raises(tessera.ConfigError):
            tessera.register(kind, name, list)
