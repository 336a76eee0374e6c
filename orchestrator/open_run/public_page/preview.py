"""`preview.png`: the picture that chats and social networks show beside a link to the page."""

from __future__ import annotations

import io
import textwrap

from PIL import Image, ImageDraw, ImageFont

from orchestrator.open_run.public_page.summary import Summary
from orchestrator.telemetry.format.text import scaled

WIDTH = 1200
HEIGHT = 630
MARGIN = 72
BACKGROUND = "#101a36"
SOFT = "#b4c0da"
TILES = ("#6ea3ff", "#35c2b4", "#f0a64b", "#b98bf2", "#ee7fa8")


def render_preview(run: Summary) -> bytes:
    """Return the picture. It has no state, since networks keep it for days."""
    image = Image.new("RGB", (WIDTH, HEIGHT), BACKGROUND)
    draw = ImageDraw.Draw(image)

    def write(x: int, y: int, text: str, size: int, colour: str = "white") -> None:
        draw.text((x, y), text, fill=colour, font=ImageFont.load_default(size))

    for row in range(3):
        for column in range(3):
            x = MARGIN + 18 * column
            y = 60 + 18 * row
            draw.rounded_rectangle((x, y, x + 14, y + 14), 3, TILES[row + column])
    write(MARGIN + 72, 66, "Open training run", 32, SOFT)
    # Pillow's own font has few letters. Every preview shows the title as text, too.
    title = run.about.title or run.run_id
    title = title if title.isascii() and title.isprintable() else "A language model, trained in the open"
    for number, line in enumerate(textwrap.wrap(title, 28, max_lines=2, placeholder=" ...")):
        write(MARGIN, 150 + 84 * number, line, 68)
    contributors = sum(row.rank > 0 for row in run.leaderboard) + run.omitted_rows
    figures = {"parameters": run.parameters, "tokens trained": run.tokens, "contributors": contributors}
    for number, (label, value) in enumerate(figures.items()):
        write(MARGIN + 360 * number, 380, scaled(value, 1000, ("", "k", "M", "B", "T")), 72)
        write(MARGIN + 360 * number, 466, label, 30, SOFT)
    done = min(1.0, run.step / max(1, run.total_steps))
    draw.rounded_rectangle((MARGIN, 548, WIDTH - MARGIN, 566), 9, "#323b53")
    draw.rounded_rectangle((MARGIN, 548, MARGIN + max(18, done * (WIDTH - 2 * MARGIN)), 566), 9, TILES[1])
    packed = io.BytesIO()
    image.save(packed, "PNG")
    return packed.getvalue()
