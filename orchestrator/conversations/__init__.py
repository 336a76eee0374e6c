"""Training on conversations: reads their rows, writes them with a chat template, and finds the answers that count.

    conversation_rows.py  reads a row of any usual shape, with `turns.py` and `tool_calls.py`
    markup.py             takes out what chat programs have written into answers
    ratings.py            recognises the answers that are rated down
    writer.py             writes a conversation with a template
    answers.py            encodes a conversation, and masks all but its answers
    lost_pieces.py        finds what a template drops
    conversation_ids.py   encodes a corpus in batches

The core recognises such rows (`data/rows/conversation_shapes.py`), and lays their token ids into samples.
"""

HOOK_MODULES = (
    "orchestrator.conversations.conversation_ids",
    "orchestrator.conversations.conversation_rows",
)
