"""The participants file of `tessera plan`."""

from __future__ import annotations

import math
import re
from pathlib import Path

import pytest

from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.planning.machines.known_cards import GPUS, gpu_named, usable_gib
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.machines.participants_file import read_participants
from orchestrator.planning.planner import make_plan
from orchestrator.planning.text.sentences import notes

FILE = """\
- name: lab
  count: 2
  gpu: rtx-4090
  up_mbps: 83.2   # 10 MB/s with headers
  round_trip_ms: 40
- {name: laptop, tokens_per_s: 500, memory_gib: 2}
"""


def read(folder: Path, text: str) -> list[PlannedParticipant]:
    path = folder / "people.yaml"
    path.write_text(text)
    return read_participants(str(path), lambda tokens_per_s: tokens_per_s * 1e6)


def test_participants_have_speed_memory_and_connection(tmp_path: Path) -> None:
    first, second, laptop = read(tmp_path, FILE)
    assert (first.name, second.name, laptop.name) == ("lab-1", "lab-2", "laptop")
    assert first.flops == pytest.approx(0.75 * 165e12)
    assert first.memory / 2**30 == pytest.approx(23.52)
    assert (first.connection.up, first.connection.down, first.connection.delay_s) == (10e6, math.inf, 0.02)
    assert (laptop.flops, laptop.memory, laptop.connection.up) == (5e8, 2 * 2**30, math.inf)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "must be a list of entries"),
        ("people: 3", "must be a list of entries"),
        ("- [", "cannot be read as YAML: "),
        ("- gpu: t4\n  gpu: t4", "cannot be read as YAML: line 2: gpu is given twice"),
        ("- {gpu: t4}\n- bob", "line 2: bob is no participant"),
        ("- name: a\n\n  gpu: t5", "line 3: gpu=t5 must be one of t4, v100"),
        ("- gpu: t4\n  up_mbps: fast", "line 2: up_mbps=fast must be a number from 0 to 1,000,000 Mbit/s"),
        ("- gpu: t4\n  up_mbps: nan", "line 2: up_mbps=nan must be a number"),
        ("- gpu: t4\n  count: 1.5", "line 2: count=1.5 must be a whole number from 1 to 10,000"),
        ("- gpu: t4\n  upload: 3", "line 2: Unknown setting upload. Use one of: name, count, gpu"),
        ("- {gpu: t4}\n- name: bob", "line 2: A participant needs its speed: one of gpu, tflops, tokens_per_s"),
        ("- {gpu: t4, tflops: 3}", "line 1: A participant needs its speed"),
        ("- gpu: t4\n  gpus: true", "line 2: gpus=true must be a whole number"),
        ("- {tflops: 1, gpus: 2, device: cpu}", "line 1: device=cpu contradicts gpus=2"),
        ("- {gpu: t4}\n- {gpu: t4}", "2 participants have the name t4"),
        ("- {gpu: t4, count: 9000}\n- {gpu: l4, count: 9000}", "has 18,000 participants, more than 10,000"),
    ],
)
def test_a_mistake_is_one_sentence_with_its_line(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read(tmp_path, text)
    assert message in str(caught.value) and "people.yaml" in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_file_that_cannot_be_read_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"participants file missing\.yaml cannot be read: No such file"):
        read_participants("missing.yaml", float)
    (tmp_path / "binary").write_bytes(b"\xfd\xfc")
    with pytest.raises(ConfigError, match="it is not text in UTF-8"):
        read_participants(str(tmp_path / "binary"), float)


def test_several_gpus_add_up_their_speed_and_memory_and_a_participant_is_named_after_them(tmp_path: Path) -> None:
    text = "- {gpu: rtx-4090, gpus: 2}\n- {gpu: t4, memory_gib: 3}\n- {tflops: 1.5, down_mbps: 8.32}"
    two, limited, other = read(tmp_path, text)
    assert (two.name, two.flops, two.memory) == ("rtx-4090", pytest.approx(1.5 * 165e12), 2 * 23.52 * 2**30)
    assert limited.memory == 3 * 2**30
    assert (other.name, other.flops, other.memory, other.connection.down) == ("participant", 1.5e12, math.inf, 1e6)


@pytest.mark.parametrize(
    ("entry", "tflops", "memory_gib"),
    [
        ("tflops: 100, memory_gib: 24, gpus: 8", 800, 192),
        ("tflops: 1, memory_gib: 24, gpus: 2", 2, 48),
        ("tokens_per_s: 3e6, memory_gib: 24, gpus: 8", 3, 192),  # it was measured for the whole participant
        ("gpu: a100, memory_gib: 40, gpus: 8", 8 * 0.4 * 312, 8 * 39.2),
        ("gpu: a100, memory_gib: 320, gpus: 8", 8 * 0.4 * 312, 8 * 39.2),  # the sum, as earlier releases wanted it
        ("gpu: h100, memory_gib: 94, gpus: 4", 4 * 0.4 * 989, 4 * 92.12),
    ],
)
def test_every_card_of_an_entry_counts(tmp_path, entry, tflops, memory_gib):
    (box,) = read(tmp_path, f"- {{{entry}}}")
    assert (box.flops, box.memory, box.on_gpu) == pytest.approx((tflops * 1e12, memory_gib * 2**30, True))


def test_the_main_memory_of_a_machine_without_a_card_bounds_its_stage(tmp_path):
    (laptop,) = read(tmp_path, "- {tflops: 0.1, main_memory_gib: 4}")
    assert (laptop.on_gpu, laptop.memory) == (False, 4 * 2**30)


@pytest.mark.parametrize(
    ("printed", "name", "memory_gib"),
    [
        ("NVIDIA H100 80GB HBM3", "h100", 80),
        ("NVIDIA H100 PCIe", "h100-pcie", 80),
        ("NVIDIA H100 NVL", "h100-nvl", 94),
        ("NVIDIA H200", "h200", 141),
        ("NVIDIA GH200 480GB", "gh200", 96),
        ("NVIDIA GH200 144G HBM3e", "gh200", 144),
        ("NVIDIA A100-SXM4-80GB", "a100", 80),
        ("NVIDIA A100-SXM4-40GB", "a100-40gb", 40),
        ("NVIDIA A100-SXM-64GB", "a100", 64),
        ("NVIDIA A100 80GB PCIe", "a100-pcie", 80),
        ("A100-PCIE-40GB", "a100-pcie-40gb", 40),
        ("a100_80gb", "a100", 80),
        ("Tesla V100-SXM2-16GB", "v100", 16),
        ("Tesla V100-PCIE-32GB", "v100-pcie", 32),
        ("Tesla T4", "t4", 16),
        ("NVIDIA L40", "l40", 48),
        ("NVIDIA RTX A6000", "rtx-a6000", 48),
        ("NVIDIA RTX 6000 Ada Generation", "rtx-6000-ada", 48),
        ("NVIDIA GeForce RTX 4090", "rtx-4090", 24),
        ("RTX4090", "rtx-4090", 24),
        ("4090", "rtx-4090", 24),
        ("RTX 3060 8 GB", "rtx-3060", 8),
        ("AMD Instinct MI300X OAM", "mi300x", 192),
        ("Aldebaran/MI200 [Instinct MI210]", "mi210", 64),
        ("AMD Instinct MI250X / MI250", "mi250", 64),
        ("AMD INSTINCT MI250 (MCM) OAM AC MBA", "mi250", 64),
        ("AMD Instinct MI250X", "mi250x", 64),
        ("Radeon RX 7900 XTX", "rx-7900-xtx", 24),
    ],
)
def test_a_card_is_known_by_the_name_that_its_driver_prints(tmp_path, printed, name, memory_gib):
    (machine,) = read(tmp_path, f"- gpu: {printed}\n  gpus: 2")
    assert (gpu_named(printed), machine.name, machine.memory) == (name, name, 2 * usable_gib(name, memory_gib) * 2**30)


def test_every_known_card_has_a_name_of_its_own():
    assert [gpu_named(name) for name in GPUS] == list(GPUS)


@pytest.mark.parametrize(
    "printed",
    ["NVIDIA GeForce RTX 4090 Laptop GPU", "RTX 3090 Ti", "NVIDIA A10G", "NVIDIA A100-SXM4-40GB MIG 1g.5gb", "80GB"],
)
def test_a_card_with_a_similar_name_is_not_taken_for_a_known_one(tmp_path, printed):
    with pytest.raises(ConfigError, match="For another GPU, give tflops"):
        read(tmp_path, f"- gpu: {printed}")


@pytest.mark.parametrize(
    "setting",
    ["count: 0", "count: 10001", "gpus: 0", "gpus: 65", "memory_gib: 0", "memory_gib: 1000001", "tflops: 0"],
)
def test_numbers_outside_of_their_range_are_refused(tmp_path: Path, setting: str) -> None:
    with pytest.raises(ConfigError, match="line 2: " + setting.replace(": ", "=") + " must be"):
        read(tmp_path, f"- tokens_per_s: 1\n  {setting}")


@pytest.mark.parametrize(("dtype", "tflops"), [("model", [0.4 * 82.6, 3.24]), ("auto", [0.75 * 165, 3.24])])
def test_a_gpu_has_the_speed_of_the_type_that_it_computes_with(tmp_path, dtype, tflops):
    (tmp_path / "people.yaml").write_text("- gpu: rtx-4090\n- gpu: t4")
    plan = make_plan(load(None, [f"local.dtype={dtype}", "layout.max_model_share=1"]), str(tmp_path / "people.yaml"), 0)
    speeds = dict(zip(("rtx-4090", "t4"), tflops, strict=True))
    assert all(one.flops == pytest.approx(1e12 * speeds[one.name]) for one in plan.participants)
    assert any("local.dtype=auto" in note for note in notes(plan)) == (dtype == "model")


LAB = """\
lab:
  up_mbps: 832
  network_mbps: 8320
  machines:
    - {count: 4, gpu: h100}
contributors:
  - {name: home, gpu: rtx-4090, up_mbps: 20, stay_hours: 2, main_memory_gib: 16}
"""


def test_the_machines_of_a_lab_share_its_uplink_and_have_a_network(tmp_path: Path) -> None:
    first, *_, home = read(tmp_path, LAB)
    assert (first.name, first.lab.internet.up, first.lab.network.up) == ("lab-h100-1", 100e6, 1000e6)
    assert first.connection.up == 25e6
    assert (home.lab, home.stay_s, home.machine_memory) == (None, 7200, 16 * 2**30)
    alone = read(tmp_path, LAB.partition("contributors")[0])
    assert [one.connection for one in alone] == [first.lab.network] * 4


def test_a_plain_list_has_no_lab_and_means_the_same_as_contributors(tmp_path: Path) -> None:
    assert read(tmp_path, FILE) == read(tmp_path, f"contributors:\n{FILE}")
    assert not any(one.lab for one in read(tmp_path, FILE))


@pytest.mark.parametrize(
    ("right", "wrong", "message"),
    [
        ("contributors:", "homes:", "line 6: Unknown section homes"),
        ("up_mbps: 832", "uplink: 832", "line 2: Unknown setting uplink. Use one of: up_mbps"),
        ("network_mbps: 8320", "network_mbps: fast", "line 3: network_mbps=fast must be a number"),
        ("machines:", "cards:", "line 2: The lab needs `machines`"),
        ("gpu: h100", "gpu: h100, up_mbps: 100", "line 5: The lab's machines share one connection"),
        ("gpu: h100", "gpu: h100, stay_hours: 1", "line 5: stay_hours is for contributors"),
        ("  - {name: home", "  {name: home", "line 6: contributors must be a list"),
        ("stay_hours: 2", "stay_hours: 0", "line 7: stay_hours=0 must be a number"),
        ("rtx-4090", "rtx-3080", "For another GPU, give tflops and memory_gib"),
    ],
)
def test_a_mistake_in_a_file_with_a_lab_names_its_line(tmp_path: Path, right: str, wrong: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read(tmp_path, LAB.replace(right, wrong))
    assert message in str(caught.value)


def test_a_name_with_brackets_stays_text_in_the_plan(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    (tmp_path / "people.yaml").write_text("- {name: 'home [eu]', gpu: t4}\n- {name: 'b [/x]', gpu: t4}")
    assert main(["plan", "--participants", str(tmp_path / "people.yaml"), "layout.max_model_share=0.6"]) == 0
    assert re.search(r"home \[eu\]\s+\d", capsys.readouterr().out)


SITES = """\
sites:
  - name: north
    up_mbps: 832
    time_share: 0.7
    machines:
      - {gpu: h100, gpus: 8, count: 2}
  - name: south
    count: 2
    relayed: true
    machines:
      - {gpu: rtx-4090, gpus: 4, bus_gbps: 80}
"""


def test_sites_have_boxes_a_line_and_a_share_of_time(tmp_path):
    first, second, south, _ = machines = read(tmp_path, SITES)
    assert [machine.name for machine in machines] == ["north-1", "north-2", "south-1", "south-2"]
    assert first.site == second.site != south.site != machines[3].site
    assert (first.site.internet.up, first.site.time_share, first.site.is_relayed) == (100e6, 0.7, False)
    assert (first.box.cards, first.box.bus, south.box.bus, south.site.is_relayed) == (8, 370e9, 10e9, True)


@pytest.mark.parametrize(
    ("right", "wrong", "message"),
    [
        ("0.7", "70", "line 4: time_share=70 must be a number"),
        ("name: south\n    count: 2", "name: north", "2 sites have the name north"),
        ("count: 2}", "up_mbps: 1}", "line 6: The lab's machines share one connection"),
        ("count: 2}", "site: a}", "line 6: site needs the section `sites`"),
        ("gpus: 4, ", "", "line 11: bus_gbps is the speed between the GPUs of one machine"),
        ("gpu: rtx-4090", "tokens_per_s: 9", "line 11: A measured tokens_per_s already includes the bus"),
        ("true\n    machines", "true\n    boxes", "line 7: A site needs `machines`"),
        ("sites:", "contributors: []\nsites:", "line 1: A file with sites has no other section"),
    ],
)
def test_a_mistake_in_a_file_with_sites_names_its_line(tmp_path, right, wrong, message):
    with pytest.raises(ConfigError) as caught:
        read(tmp_path, SITES.replace(right, wrong))
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("entry", "mistake", "advised"),
    [
        ("gpu: rtx-4090, gpus: 8, {}", "memory_gib: 24564", "23.99"),  # as nvidia-smi prints it
        ("tflops: 100, gpus: 8, {}", "memory_gib: 4096", "4"),
        ("gpu: h100, {}", "main_memory_gib: 515000", "502.9"),  # Slurm's RealMemory
        ("{}", "tflops: 165000", "165"),
        ("gpu: h100, gpus: 2, {}", "bus_gbps: 56000", "56"),
        ("gpu: h100, {}", "up_mbps: 10.000", "10000 or 10"),
        ("gpu: h100, {}", "down_mbps: 2.500", "2500 or 2.5"),
        ("{}", "tokens_per_s: 12.400", "12400 or 12.4"),
    ],
)
def test_a_number_in_another_unit_is_refused_with_what_it_may_mean(tmp_path, entry, mistake, advised):
    key = mistake.partition(":")[0]
    with pytest.raises(ConfigError, match=rf"line 1: {key}=.* write {advised}\.$"):
        read(tmp_path, f"- {{{entry.format(mistake)}}}")
    for value in advised.split(" or "):
        assert read(tmp_path, f"- {{{entry.format(f'{key}: {value}')}}}")


def test_a_sites_line_with_a_point_for_thousands_is_refused(tmp_path):
    text = "sites:\n- name: north\n  up_mbps: {}\n  machines: [{{gpu: h100}}]"
    with pytest.raises(ConfigError, match=r"line 3: up_mbps=10.000 is ambiguous"):
        read(tmp_path, text.format("10.000"))
    (measured,) = read(tmp_path, text.format("83.208"))
    assert measured.connection.up == pytest.approx(10e6, rel=1e-3)


def test_a_memory_that_could_be_a_sum_or_that_of_larger_cards_is_questioned(tmp_path):
    with pytest.raises(ConfigError, match="could be the sum of 4 GPUs") as refusal:
        read(tmp_path, "- {gpu: rtx-4090, gpus: 4, memory_gib: 48}")
    as_sum, as_larger = re.findall("`(.*?)`", str(refusal.value))
    small, large = read(tmp_path, f"- {{gpu: rtx-4090, gpus: 4, {as_sum}}}\n- {{name: b, gpus: 4, {as_larger}}}")
    assert (small.memory / 2**30, large.memory / 2**30) == pytest.approx((4 * 12, 4 * 48), rel=0.03)
    with pytest.raises(ConfigError, match="far more than the 24 GiB"):
        read(tmp_path, "- {gpu: rtx-4090, memory_gib: 512}")  # the machine's main memory


@pytest.mark.parametrize(
    ("entry", "reported_gib"),
    [
        ("gpu: rtx-4090", 23.64),
        ("gpu: rtx-4090, memory_gib: 24", 23.64),
        ("gpu: rtx-4090, memory_gib: 25.4", 23.64),  # in GB
        ("gpu: l40s", 44.4),
        ("gpu: l40s, memory_gib: 44.99", 44.4),  # from nvidia-smi
        ("gpu: t4", 14.75),
        ("gpu: a100", 79.25),
        ("gpu: a100-40gb", 39.5),
    ],
)
def test_a_card_has_a_little_less_than_torch_reports_for_it(tmp_path, entry, reported_gib):
    (card,) = read(tmp_path, f"- {{{entry}}}")
    assert 0.98 * reported_gib < card.memory / 2**30 <= reported_gib
