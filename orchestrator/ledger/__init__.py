"""What proves a finished run: its first participants, signed by the owner, and all decisions with their signatures.

A hosted run fills the gaps in its members' ledgers through the folder `records/` of its store:

1. Each participant writes every decision to its own disk as soon as it learns of it.
2. When it starts, when somebody comes or goes, at the end, and otherwise after an hour or 256 decisions, it puts those
   that the store lacks into one file there. Drivers add their serving records at most every 15 minutes, and when they
   end.
3. Each driver checks the signatures of what its own folder lacks, and adds it. Serving records of others go into
   `serving.others.jsonl`. While a machine serves the model, it still completes the ledger of the training.
"""

HOOK_MODULES = ("orchestrator.ledger.catching_up", "orchestrator.ledger.signed_records")
