"""What a user has written is printed as it is."""

import io

import pytest
from rich.table import Table

from orchestrator.environment.output.console import PlainConsole


def printed(value):
    file = io.StringIO()
    PlainConsole(file=file, width=30, force_terminal=True).print(value)
    return file.getvalue()


@pytest.mark.parametrize("text", ["[bold]Ada[/b]", "[2a02:100:1::5]:7470", "step 12 in /tmp/run", "tessera train " * 9])
def test_a_text_gets_no_style_emoji_or_line_break(text):
    assert printed(text) == f"{text}\n"


def test_a_table_is_fitted_to_the_width_and_has_no_markup():
    table = Table.grid()
    table.add_row("[/b] word" * 9)
    lines = printed(table).splitlines()
    assert max(map(len, lines)) <= 30 and "".join(lines).count("[/b]") == 9
