"""What a machine that joins a run reads of its data, and what it never reads."""

from __future__ import annotations

import errno
import socket
from dataclasses import replace

import numpy as np
import pytest

from checkpoint.format.errors import StoreError
from checkpoint.storage.retry import RetryPolicy
from checkpoint.storage.store import Store
from orchestrator.config.loading import as_dict, config_hash, load
from orchestrator.config.run_config import ConfigError
from orchestrator.data.errors import DataError
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.stored import shards
from orchestrator.data.stored.place import NoAnswerError, Place
from orchestrator.open_run.config_hooks import OpenRunSettings
from orchestrator.run.participants.run_settings import shared_settings_of
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.telemetry.format.text import loss_unit
from orchestrator.tickets.joining.ticket_config import joining_config, prepare, with_corpus_if_there
from tests.orchestrator.config.resolved import load_resolved
from tests.orchestrator.data.stored.corpora import BPE, CHATS, TEXTS, configured, opened, samples, write, write_rows
from tests.orchestrator.tickets.test_tickets import GIVEN, issue


@pytest.fixture
def fetched(monkeypatch) -> list[tuple[str, int]]:
    """The name and the bytes of every read of a store."""
    reads = []
    fetch = Store.fetch

    def counting(store, name, *span):
        content = fetch(store, name, *span)
        reads.append((name, len(content)))
        return content

    monkeypatch.setattr(Store, "fetch", counting)
    return reads


def published(rows: list[dict], url: str, *settings: str) -> str:
    write_rows("rows.jsonl", rows)
    write(url, *settings)
    return url


def joined(owner):
    """Return the samples of a machine that has only the settings of a ticket, and an empty cache."""
    config = load(None, ["data.cache=elsewhere"], stored=[shared_settings_of(owner)])
    config = with_corpus_if_there(config, None)
    return OpenTokens(config.data, config.train)()


@pytest.mark.parametrize(
    "rows",
    [TEXTS + TEXTS[:40], TEXTS * 3, CHATS + CHATS[:40], TEXTS[:1] * 50],
    ids=["some copies", "copies left out", "conversations", "nothing clean"],
)
def test_a_joiner_has_the_samples_of_the_table_without_reading_it(rows, tmp_path, fetched) -> None:
    url = published(rows, f"memory://{tmp_path.name}")
    expected = opened(f"data.source={url}", "train.steps=2")
    owner = resolve_data(configured(f"data.source={url}", "train.steps=2"))
    assert config_hash(owner) == config_hash(replace(owner, data=replace(owner.data, splits=[])))
    fetched.clear()
    tokens = joined(owner)
    found = samples(tokens, 2)
    assert resolve_data(configured(f"data.source={url}", "train.steps=2")).data == owner.data
    assert not [name for name, _ in fetched if name.startswith("repeats")], "nor does the owner at a resume"
    assert np.array_equal(found, samples(expected, 2)) and tokens.description == expected.description
    assert np.array_equal(tokens.validation(40), expected.validation(40)), "beyond the listed ones"


def test_the_split_of_other_settings_is_ignored(tmp_path) -> None:
    url = published(TEXTS + TEXTS[:40], f"memory://{tmp_path.name}")
    owner = resolve_data(configured(f"data.source={url}"))
    other = OpenTokens(owner.data, replace(owner.train, seq_len=77))()
    assert np.array_equal(samples(other, 1), samples(opened(f"data.source={url}", "train.seq_len=77"), 1))


def test_a_joiner_of_a_mix_reads_no_table(tmp_path, fetched) -> None:
    first = published(TEXTS + TEXTS[:40], f"memory://{tmp_path.name}/a")
    second = published(TEXTS[100:] + TEXTS[100:120], f"memory://{tmp_path.name}/b")
    mix = f"data.mix=[{{source: '{first}'}}, {{source: '{second}'}}]"
    expected = samples(opened(mix), 1)
    owner = resolve_data(configured(mix))
    fetched.clear()
    assert np.array_equal(samples(joined(owner), 1), expected)
    assert not [name for name, _ in fetched if name.startswith("repeats")]


@pytest.mark.slow
def test_ten_times_the_repeated_documents_change_the_bytes_of_a_join_by_less_than_a_tenth(tmp_path, fetched) -> None:
    def bytes_of_a_join(repeated: int) -> int:
        rows = [{"text": f"{number % (10_000 - repeated):05}"} for number in range(10_000)]
        url = published(rows, f"memory://{tmp_path.name}/{repeated}")
        owner = resolve_data(configured(f"data.source={url}", "train.steps=2"))
        fetched.clear()
        samples(joined(owner), 2)
        return sum(size for _, size in fetched)

    assert bytes_of_a_join(2000) == pytest.approx(bytes_of_a_join(200), rel=0.1)


@pytest.mark.parametrize(
    "source",
    ["/lab/code", "code", "file:///lab/code", "zip://a.txt::/lab/code.zip", "simplecache:///lab/code", "hf:code"],
)
def test_a_changed_mix_never_makes_a_contributor_read_its_own_disk(source: str, monkeypatch) -> None:
    config = configured("layout.reserved_stages=[-1]", "data.urls_only=true")
    with pytest.raises(ConfigError, match="on their own disks"):
        OpenRunSettings().check_added_sources(config, ["s3://lab/web", source])
    OpenRunSettings().check_added_sources(config, ["s3://lab/web", "https://lab.example/code"])
    OpenRunSettings().check_added_sources(configured(), [source])
    monkeypatch.setattr("orchestrator.data.samples.source.open_ids", None)
    with pytest.raises(DataError, match="reads only URLs"):
        OpenTokens(config.data, config.train).added_source({"source": source, "fingerprint": "a" * 24})


def test_a_machine_with_a_ticket_reads_only_urls_whatever_the_ticket_says(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    ticket = issue(load_resolved(None, GIVEN), tmp_path)
    ticket = replace(ticket, settings=ticket.settings | {"data.urls_only": False})
    assert joining_config(ticket, prepare(ticket), []).data.urls_only


def test_the_unit_of_the_loss_is_that_of_the_shards_tokenizer() -> None:
    for folder, settings, unit in (("bpe", BPE, "nats/token"), ("plain", [], "nats/byte")):
        config = resolve_data(configured(f"data.source={published(TEXTS, folder, *settings)}"))
        assert loss_unit(as_dict(config)) == unit


@pytest.mark.connected
def test_a_bucket_that_does_not_answer_is_not_blamed_on_credentials(monkeypatch) -> None:
    pytest.importorskip("s3fs")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"http://127.0.0.1:{closed.getsockname()[1]}")
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
        monkeypatch.setattr("s3fs.S3FileSystem.retries", 1)
        monkeypatch.setattr(shards, "RetryPolicy", lambda max_attempts: RetryPolicy(1))
        monkeypatch.setattr(Store, "open", None)  # it would look for a key
        with pytest.raises(NoAnswerError, match="its server does not answer") as caught:
            shards.find_shards("s3://lab-public/web")
    assert "credential" not in str(caught.value).lower()


@pytest.mark.parametrize(("status", "is_outage"), [(503, True), (502, True), (400, False), (403, False)])
def test_only_a_fault_of_the_server_is_an_outage(status: int, is_outage: bool, monkeypatch) -> None:
    def fail(*given):
        answer = OSError(errno.EIO, "refused")
        answer.response = {"ResponseMetadata": {"HTTPStatusCode": status}}
        raise StoreError("reading failed.") from answer

    monkeypatch.setattr(Store, "fetch", fail)
    with pytest.raises(DataError) as caught:
        Place(Store.open("memory://away"), "away").whole("a", 1)
    assert isinstance(caught.value, NoAnswerError) == is_outage


def test_a_club_tells_its_members_the_split_too(tmp_path) -> None:
    alone = configured(f"data.source={published(TEXTS + TEXTS[:40], f'memory://{tmp_path.name}')}", "train.steps=2")
    host = resolve_data(replace(alone, mesh=replace(alone.mesh, hosted=True)))
    assert shared_settings_of(host)["data.splits"] == resolve_data(alone).data.splits != []
