"""The key figures at the top of the page.

A *tile* is a box with one figure. Each function below makes one tile from the content of report.json, or returns None
if it does not apply to this run. `tile_rows` lists them by priority, and drops those that do not fit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from orchestrator.telemetry.format.padding import padding_remark
from orchestrator.telemetry.format.set_losses import reported_scores
from orchestrator.telemetry.format.states import group_name
from orchestrator.telemetry.format.style import style_of
from orchestrator.telemetry.format.text import count, duration, loss, loss_unit, share, shorten, size
from orchestrator.telemetry.incidents.absence_style import absences_under
from orchestrator.telemetry.page.mesh_picture import of_newest_layout

MAX_TILES = 6
"""This many fit into one row."""


@dataclass(frozen=True)
class Tile:
    """One key figure."""

    label: str
    value: str
    unit: str = ""
    more: str = ""
    """A remark below the value."""
    progress: tuple[int, int] | None = None
    """The value and the maximum of a progress bar."""
    is_words: bool = False
    """Whether the value is text that may wrap, and not a number."""


def tile_rows(report: Mapping[str, Any]) -> list[list[Tile]]:
    """Return the rows of tiles with loss, speed and size of a run."""
    if trains(report):
        layout = [
            [_steps, _time_left, _best, _accuracy, _scores, _model, _checkpoint, _requests],
            [_own_work, _loss, _speed, _tokens, _participants, _share, _bytes],
        ]
    else:
        layout = [[_requests, _model, _checkpoint, _participants, _share]]
    rows = [[tile for make in makers if (tile := make(report))] for makers in layout]
    return [row[:MAX_TILES] for row in rows if row]


def trains(report: Mapping[str, Any]) -> bool:
    """False for a run of `tessera serve`, which has neither losses nor steps to show."""
    return not report["config"].get("serve", {}).get("only")


def microbatches(report: Mapping[str, Any]) -> dict[str, int]:
    """Return how many microbatches each participant has counted."""
    if report["series"]["thinned"]:
        return dict(report["totals"]["microbatches_by_participant"])
    sums: Counter[str] = Counter()
    for step in report["steps"]:
        sums.update({name: len(indices) for name, indices in step["counted"].items()})
    return dict(sums)


def _steps(report: Mapping[str, Any]) -> Tile | None:
    progress = report["progress"]
    if not (total := progress["total_steps"]):
        return None
    return Tile("Steps", f"{progress['steps']:,}", f"of {total:,}", progress=(progress["steps"], total))


def _time_left(report: Mapping[str, Any]) -> Tile | None:
    progress = report["progress"]
    if not progress["total_steps"] or report["totals"]["outcome"]:
        return None
    left = progress["remaining_s"]
    more = "known after the second step" if left is None else "when this was written, without pauses"
    return Tile("Time left", duration(left), "", more)


def _best(report: Mapping[str, Any]) -> Tile | None:
    train = report["config"].get("train", {})
    points = [(point["loss"], point["step"]) for point in report["validation"] if point["loss"] is not None]
    if not (points and (train.get("keep_best") or train.get("patience"))):
        return None
    lowest, step = min(points)
    return Tile("Lowest validation loss", loss(lowest), "", f"at step {step:,}")


def _accuracy(report: Mapping[str, Any]) -> Tile | None:
    last = next((point for point in reversed(report["validation"]) if point.get("margin") is not None), None)
    if last is None:
        return None
    return Tile(
        "Held-out accuracy", f"{last['accuracy']:.0%}", "", f"margin {last['margin']:.3f} at step {last['step']:,}"
    )


def _scores(report: Mapping[str, Any]) -> Tile | None:
    if (scores := reported_scores(report["validation"])) is None:
        return None
    return Tile("New answers", scores.certainty, "sure", " ".join(scores.lines()[1:]))


def _model(report: Mapping[str, Any]) -> Tile | None:
    model = report["config"].get("model", {})
    if not (model.get("pretrained") or model.get("pretrained_hash")):
        return None
    name = str(model.get("pretrained") or "the owner's").rstrip("/").rpartition("/")[2]
    more = f"with LoRA of rank {model['lora_rank']}" if model.get("lora_rank") else ""
    return Tile("Base model", shorten(name, 60), "", more, is_words=True)


def _checkpoint(report: Mapping[str, Any]) -> Tile | None:
    progress = report["progress"]
    if (commit := progress["checkpoint"]) is None:
        is_expected = progress["total_steps"] and report["config"].get("checkpoint", {}).get("url")
        return Tile("Last checkpoint", "none", "", "that this machine knows of") if is_expected else None
    later = progress["steps"] - commit
    plural = "" if later == 1 else "s"
    more = f"{later:,} step{plural} ago" if later > 0 else ""
    return Tile("Last checkpoint" if trains(report) else "Checkpoint", f"step {commit:,}", "", more)


def _requests(report: Mapping[str, Any]) -> Tile | None:
    progress = report["progress"]
    if progress["requests"] is None or (trains(report) and not progress["requests"]):
        return None
    return Tile("Requests", f"{progress['requests']:,}", "", f"{count(progress['completion_tokens'])} tokens written")


def _own_work(report: Mapping[str, Any]) -> Tile | None:
    """What the participants of this site have computed, in a run with several sites."""
    names = report["config"].get("mesh", {}).get("participants")
    if not names:
        return None
    counted = microbatches(report)
    own = sum(counted.get(name, 0) for name in names)
    everyone = sum(counted.values())
    more = f"{share(own / everyone)} of the work in these steps" if everyone else ""
    more = style_of(report["config"]).own_work_note or more
    return Tile("Computed here", count(own), "microbatches", more)


def _loss(report: Mapping[str, Any]) -> Tile:
    totals = report["totals"]
    unit = loss_unit(report["config"])
    more = f"training {loss(totals['final_loss'])}"
    label = "Validation loss"
    points = report["validation"]
    if totals["outcome"] == "finished":
        label = "Final validation loss"
    elif points:
        label += f" at step {points[-1]['step']:,}"
    if len(points) > 1:
        step = points[0]["step"]
        first = loss(points[0]["loss"])
        more += f"; was {first} at step {step:,}" if step else f"; started at {first}"
    return Tile(label, loss(totals["final_validation_loss"]), unit, more)


def _speed(report: Mapping[str, Any]) -> Tile:
    totals = report["totals"]
    if not absences_under(report["config"]).counts_pauses and (seconds := report["progress"]["training_s"]):
        more = f"over {duration(seconds)} of training"
        return Tile("Throughput", count(totals["tokens"] / seconds), "tokens/s", more)
    more = f"over {duration(totals['seconds'])}" if totals["steps"] else ""
    return Tile("Throughput", count(totals["tokens_per_s"]), "tokens/s", more)


def _tokens(report: Mapping[str, Any]) -> Tile:
    steps = report["totals"]["steps"]
    lost = report["totals"]["steps_lost"]
    more = f"; {lost} more lost" if lost else ""
    dropped = report["totals"].get("dropped_tokens", 0)
    if dropped:
        more += f"; {dropped / (dropped + report['totals']['tokens']):.1%} of the planned tokens dropped"
    if "codec_learned_at" in report["totals"]:
        more += f"; the codec last learned in step {report['totals']['codec_learned_at']}"
    tokens = report["totals"]["tokens"]
    if history := report["history"]:
        steps += history[-1]["steps_so_far"]
        tokens += history[-1]["tokens_so_far"]
    more += padding_remark(tokens, report.get("padding_share", 0.0))
    return Tile("Trained", count(tokens), "tokens", f"in {steps} step{'' if steps == 1 else 's'}{more}")


def _participants(report: Mapping[str, Any]) -> Tile | None:
    members = report["participants"]
    if not members:
        return None
    states = Counter(member["state"] for member in members)
    stages = Counter(member["stage"] for member in of_newest_layout(members))
    lost = "".join(f", {phrase}" for phrase in absences_under(report["config"]).absentees(states))
    plural = "s" if len(stages) > 1 else ""
    return Tile("Participants", str(len(members)), "", f"in {len(stages)} stage{plural}{lost}")


def _share(report: Mapping[str, Any]) -> Tile | None:
    """Return the largest share of the model that one stage has, or that one group of participants has ever held."""
    largest = report["max_model_share"]
    if largest is None:
        return None
    whole = max((m["parameters"] / m["share"] for m in report["participants"] if m["share"]), default=0)
    more = f"of {count(whole)} parameters" if whole else ""
    most = report["max_group_share"]
    if most is None:
        return Tile("Largest stage", share(largest), "", more)
    who = group_name(str(report["max_share_group"]), (member["name"] for member in report["participants"]))
    if most > 1 - 1e-6:  # a site that has started all stages, as in a simulation, says nothing about the split
        return Tile("Largest stage", share(largest), "", f"all stages ran at {shorten(who, 40)}")
    return Tile("Largest model share", share(most), "", f"ever, by {shorten(who, 40)}; one stage is {share(largest)}")


def _bytes(report: Mapping[str, Any]) -> Tile | None:
    totals = report["totals"]
    boundaries = totals["boundary_bytes_by_boundary"]
    if not boundaries or not totals["steps"]:
        return None
    each = totals["boundary_bytes"] / len(boundaries) / totals["steps"]
    plural = "boundary" if len(boundaries) == 1 else "boundaries"
    more = f"over {len(boundaries)} {plural}; {size(totals['boundary_bytes'])} in total"
    return Tile("Traffic per boundary", size(each), "/step", more)
