"""Generates pairs of answers by rule, so that the benchmark needs no data set."""

from __future__ import annotations

import itertools
import json
import random
from pathlib import Path

WORDS = {
    "an animal": "otter horse eagle salmon beetle tiger goat lizard whale sparrow wolf frog camel spider rabbit shark",
    "a fruit": "apple mango cherry plum lemon peach grape melon banana pear fig apricot lime papaya orange coconut",
    "a tool": "hammer wrench chisel drill saw shovel rake axe pliers ladder knife clamp trowel mallet spade crowbar",
    "a vehicle": "truck bicycle tram ferry tractor scooter bus canoe van train taxi yacht jeep glider wagon rocket",
}
SYSTEM = {"role": "system", "content": "Be brief."}


def write_pairs(path: Path, count: int = 400) -> Path:
    """Write questions that offer two words. The chosen answer is the word of the kind that is asked for.

    Each word is as likely to be chosen as to be rejected, and to come first as second. So neither the answer alone nor
    its length tells which one is preferred. No question occurs twice.
    """
    rng = random.Random(0)
    every = [
        (kind, right, wrong)
        for kind, other in itertools.permutations(WORDS, 2)
        for right, wrong in itertools.product(WORDS[kind].split(), WORDS[other].split())
    ]
    with path.open("w") as file:
        for kind, right, wrong in rng.sample(every, count):
            question = f"Which is {kind}: {' or '.join(rng.sample([right, wrong], 2))}?"
            chosen, rejected = ([{"role": "assistant", "content": f"The {word}."}] for word in (right, wrong))
            prompt = [SYSTEM, {"role": "user", "content": question}]
            file.write(json.dumps({"prompt": prompt, "chosen": chosen, "rejected": rejected}) + "\n")
    return path
