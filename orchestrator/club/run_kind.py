"""Where a club's run differs from an ordinary one."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from actors.participant.storage.state_dir import DECLARED_BOX
from checkpoint.format.holdings import Holding
from checkpoint.sealing.format.charter import logged_charters
from checkpoint.storage.store import Store
from orchestrator.config.extension import RunKind
from orchestrator.config.home_threads import with_most_cores
from orchestrator.config.run_config import RunConfig


class ClubRun(RunKind):
    """See `RunKind` for what each answer means."""

    stays_on_this_node = True  # the member's folder is here
    has_lasting_tickets = True
    takes_live_sources = False
    max_auto_length = 8192  # the members' machines have to hold a row
    speaks_of_settings = False
    row_noun = "examples"
    start_phrase = "The base model is"  # a later version starts from an earlier one

    def promised_layers(self, config: RunConfig, store: Store) -> Iterable[Holding]:
        """If the host alone admits machines, the run asks for no seat when it gives out a stage."""
        if config.checkpoint.admission != "host":
            return ()
        seats = {seat for charter in logged_charters(store) for seat in charter.seats}
        return [Holding.of(seat.key, seat.person, seat.layers) for seat in seats]

    def as_joined(self, config: RunConfig, own_keys: Collection[str]) -> RunConfig:
        """A member's machine stays usable. It may read its own files, since a club's mix does not change."""
        return with_most_cores(config, own_keys)

    def without_corpus_line(self, config: RunConfig) -> str:
        """A friend's own file is no copy of the club's text, but a lab's is meant to be one."""
        is_other_text = bool(config.data.kept_tokens) and not (config.site.folder / DECLARED_BOX).exists()
        if config.model.is_pretrained or is_other_text:
            return "This machine's data.source is not learned. Offer the file to the club on your page."
        return "This machine cannot use its data.source, and gets each step's tokens from those who have the data."

    def folder_suffix(self, config: RunConfig) -> str:
        """All runs of a club have the same id."""
        return "" if config.site.trains else "-serve"

    def unfinished_line(self, config: RunConfig) -> str:
        """Snapshots have the steps after the last checkpoint."""
        return f"The same command {'continues the training' if config.site.trains else 'serves the model again'}."
