"""Plays a drawn story to its end. `scripts/bench months --kind labs` does that for fresh seeds."""

from __future__ import annotations

from tests.integration.switching.cutting import Cutting
from tests.integration.switching.player import Player
from tests.integration.switching.story import NewCuts


def play(player: Player) -> None:
    """Found the club, train to the end, and open the model. Raises Violation."""
    player.begin()
    if player.story.new_cuts is not None:
        _cut_anew(player, player.story.new_cuts)
    player.play_until(player.is_over)
    player.check_end()


def _cut_anew(player: Player, wanted: NewCuts) -> None:
    """The story's strikes go on meanwhile. As few trustees consent as the club needs."""
    player.play_until(lambda: player.step >= wanted.step)
    labs = [lab for lab in player.story.labs if lab.name != wanted.without]
    labs.sort(key=lambda lab: lab.name != wanted.successor)
    trustees = labs[1 : len(player.story.labs) // 2 + 1]
    asking = player.world.machines[labs[0].name]
    player.play_until(lambda: asking.state)
    if wanted.without:
        player.leave(wanted.without)
    cutting = Cutting(player, [*labs, *filter(None, [wanted.newcomer])])
    if wanted.successor:
        host = player.story.labs[0]
        guests = [lab for lab in labs[1:] if lab != host][: len(trustees)]
        is_handed_over = host in labs and (len(guests) < len(trustees) or player.story.seed // 4 % 2 == 0)
        cutting.take_over([host] if is_handed_over else guests)  # the host's consent is enough
        player.met.add("a host that has left" if wanted.without == player.story.labs[0].name else "a new host")
    # What a lab has held counts against its share for good.
    request = cutting.ask("layout.max_model_share=0.85")
    for lab in trustees:
        cutting.consent(lab, request)
    if wanted.without:
        player.met.add("a lab that has left")
    else:
        player.met.add("a new lab" if wanted.newcomer else "cuts for a club without any")
