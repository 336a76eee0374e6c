"""The data of `train.objective=dpo`: rows with a chosen and a rejected answer.

`pair_rows.py` reads such a row as two conversations, `pair_samples.py` holds some pairs out, and `pair_tokens.py` makes
the microbatches.
"""

HOOK_MODULES = (
    "orchestrator.preference_pairs.pair_rows",
    "orchestrator.preference_pairs.pair_tokens",
)
