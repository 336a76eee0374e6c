"""Keeps the environment variables consistent that list the GPUs which a process may use. No torch.

CUDA reads CUDA_VISIBLE_DEVICES. On AMD's GPUs, ROCR_VISIBLE_DEVICES chooses first, and HIP_VISIBLE_DEVICES counts
within that choice. HIP reads CUDA_VISIBLE_DEVICES only if its own list is empty.

Slurm sets ROCR's list and never HIP's, which Ray refuses. Ray narrows HIP's list for a shard if it finds AMD's
management library, and CUDA's if it does not. So with torch's ROCm build, those two lists are kept equal.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

from sharding.measurement import amd
from sharding.measurement.nvidia import find_driver

CUDA = "CUDA_VISIBLE_DEVICES"
HIP = "HIP_VISIBLE_DEVICES"
ROCR = "ROCR_VISIBLE_DEVICES"
DERIVED_FROM = "TESSERA_ROCR_DEVICES"
"""The variable with ROCR's list from which HIP's was made. Another node or job inherits both, but not the GPUs."""
NO_CARDS = ("", "NoDevFiles")


def _words(listed: str) -> list[str]:
    return [] if listed in NO_CARDS else [word.strip() for word in listed.split(",")]


def completed_lists(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables to add, so that Ray and HIP agree on the GPUs that this environment allows."""
    rocr = environment.get(ROCR)
    hip = environment.get(HIP)
    cuda = environment.get(CUDA)
    lists = {}
    is_inherited = environment.get(DERIVED_FROM, rocr) != rocr
    if rocr is not None and (hip is None or is_inherited):
        places = [str(place) for place in range(len(_words(rocr)))]
        hip = ",".join(places)
        # Slurm repeats ROCR's list for CUDA. A different one is the user's choice among the job's GPUs.
        if cuda is not None and cuda != rocr and not is_inherited and set(_words(cuda)) <= set(places):
            hip = cuda
        lists = {HIP: hip, DERIVED_FROM: rocr}
    chosen = cuda if hip is None else hip
    if chosen is not None and amd.has_rocm_torch():
        lists |= {HIP: chosen, CUDA: chosen}
    return lists


def complete_lists() -> None:
    """Set the variables of `completed_lists` for this process and its children. Call it before Ray is imported."""
    os.environ.update(completed_lists(os.environ))


def follow_ray() -> None:
    """Give HIP the GPU that Ray has named in CUDA's list. A shard calls this before it imports torch."""
    assigned = set(_words(os.environ.get(CUDA, "")))
    if assigned and assigned < set(_words(os.environ.get(HIP, ""))) and amd.has_rocm_torch():
        os.environ[HIP] = os.environ[CUDA]


def card_variable() -> str:
    """Return the name of the variable that selects GPUs on this machine."""
    if amd.has_rocm_torch() or (HIP in os.environ and find_driver() is None):
        return HIP
    return CUDA


def card_id(place: int) -> str:
    """Return the id (a number or a UUID) of this process's GPU at an index; an empty text if its list is shorter."""
    lists = {**os.environ, **completed_lists(os.environ)}
    listed = lists.get(card_variable())
    if not listed:
        return str(place)
    words = _words(listed)
    return words[place] if place < len(words) else ""


def only_card(word: str) -> dict[str, str]:
    """Return the variables with which a process sees only the GPU that `card_id` has named."""
    return {CUDA: word, card_variable(): word}
