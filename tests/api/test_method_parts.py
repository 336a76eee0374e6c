"""What codecs, optimizers and outer optimizers share as parts: names, hashes, tickets and consent."""

import pytest

import tessera
from sharding import parts
from tessera import registry

KINDS = sorted(parts.BUILT_IN)


@pytest.fixture(autouse=True)
def no_earlier_parts(monkeypatch):
    monkeypatch.setattr(registry, "_parts", {})


@pytest.mark.parametrize("kind", KINDS)
def test_a_registered_method_reaches_other_processes_and_a_typo_finds_it(kind, tmp_path, monkeypatch):
    tessera.register(kind, "doubling", lambda x: 2 * x)
    monkeypatch.setenv(parts.REGISTERED, registry.hand_over(tmp_path)[parts.REGISTERED])

    assert parts.find_part(kind, "doubling").load()(21) == 42
    with pytest.raises(parts.PartError, match=r"is not that of the run"):
        parts.find_part(kind, "doubling", "0" * 64)
    with pytest.raises(parts.PartError, match=rf"{parts.BUILT_IN[kind][0]}.*Did you mean doubling\?"):
        parts.find_part(kind, "dubling")


@pytest.mark.parametrize("kind", KINDS)
def test_no_custom_part_takes_the_name_of_a_built_in_one(kind):
    assert registry.BUILT_IN == parts.BUILT_IN
    with pytest.raises(tessera.ConfigError, match="is built in"):
        tessera.register(kind, parts.BUILT_IN[kind][0], dict)
