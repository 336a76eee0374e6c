"""Ten short pages with three made-up facts each, learned from model-written questions and from the raw text."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import takewhile
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from benchmarks.weeks.examiner import Examiner
from benchmarks.weeks.one_process_club import OneProcessClub
from benchmarks.weeks.six_versions import QUESTIONS, Fact, write_chats
from orchestrator.club.writing.writer import MAX_TOKENS, Ask, Turns, statements, write_questions

WRITER = "HuggingFaceTB/SmolLM2-360M-Instruct"
PAGES = 10
SENTENCES = ("Since last year, {} is {}.", "Visitors soon learn that {} is {}.", "As the minutes show, {} is {}.")


def measure(folder: Path, say: Callable[[str], None]) -> dict[str, float]:
    """Return the share of the facts that each arm knows, asked in words that neither has seen."""
    facts = [Fact(**one) for one in QUESTIONS["facts"][: PAGES * len(SENTENCES)]]
    pages = folder / "pages"
    pages.mkdir()
    for page in range(PAGES):
        sentences = (form.format(one.topic, one.fact) for form, one in zip(SENTENCES, facts[page::PAGES], strict=True))
        (pages / f"{page}.txt").write_text(" ".join(sentences) + "\n")
    found = [one for path in sorted(pages.iterdir()) for one in statements(path.read_bytes())]
    written = write_questions(found, batched_writer(WRITER))
    rows = [(question["content"], answer["content"]) for question, answer in written.rows]
    say("\n".join(f"  {question} {answer}" for question, answer in rows))
    unseen = {one.asked: [one.word] for one in facts if one.asked not in dict(rows)}
    figures = {"questions_kept": len(rows) / written.attempts, "questions_asked": len(unseen)}
    arms = {"document_facts_known": write_chats(folder / "questions.jsonl", rows), "raw_text_facts_known": pages}
    for name, source in arms.items():
        club = OneProcessClub(folder / name, say)
        club.train(source)
        examiner = Examiner(club.config.model)
        examiner.load(club.model)
        figures[name] = fmean(examiner.known(unseen, 32).values())
        say("\n".join(f"  {one!r}" for one in examiner.answers(list(unseen)[:4], 32)))
    return figures


def batched_writer(name: str) -> Ask:
    """Return a model that computes the common beginning of its prompts once, as the stages do with their cache."""
    import transformers

    words: Any = transformers.AutoTokenizer.from_pretrained(name)
    model: Any = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).requires_grad_(False)

    def ask(conversations: Sequence[Turns]) -> list[str]:
        texts = words.apply_chat_template(list(conversations), tokenize=False, add_generation_prompt=True)
        prompts = words(texts).input_ids
        common = [ids[0] for ids in takewhile(lambda ids: len(set(ids)) == 1, zip(*prompts, strict=False))][:-1]
        width = max(map(len, prompts))
        ids = torch.tensor([common + [-1] * (width - len(one)) + one[len(common) :] for one in prompts])
        cache = model(torch.tensor([common]), logits_to_keep=1).past_key_values
        cache.batch_repeat_interleave(len(prompts))
        given = {"input_ids": ids.clamp(min=0), "attention_mask": (ids >= 0).long(), "past_key_values": cache}
        written = model.generate(**given, max_new_tokens=MAX_TOKENS, do_sample=False)
        return list(words.batch_decode(written[:, width:], skip_special_tokens=True))

    return ask
