"""Paxos for one slot after the other, the committed view, decisions. Its counters are explained in docs/glossary.md."""
