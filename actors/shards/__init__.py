"""The local devices of a participant: a Ray actor each, and their supervisor."""
