"""No character of an answer is lost on the page."""

from __future__ import annotations

import random
from html.parser import HTMLParser

import pytest

from orchestrator.club.member_page.rendering import rendered
from tests.effort import by_effort


class Shown(HTMLParser):
    """The text of some HTML, with each typeset formula as its source in ⟦⟧ and each link's address in ⟨⟩."""

    def __init__(self, markdown):
        super().__init__()
        self.text = ""
        self.tags = []
        self._is_hidden = False
        self._address = ""
        self.feed(rendered(markdown))
        self.close()

    def handle_starttag(self, tag, attributes):
        self.tags.append(tag)
        values = dict(attributes)
        if tag in ("math", "annotation"):
            self._is_hidden = tag == "math"
            self.text += "⟦" * (tag == "annotation")
        elif tag == "a":
            self._address = f"⟨{values['href']}{values.get('title', '')}⟩"
        elif "value" in values:
            self.text += f"{values['value']}. "

    def handle_endtag(self, tag):
        self.text += {"math": "⟧", "a": self._address}.get(tag, "")

    def handle_data(self, data):
        self.text += "" if self._is_hidden else data


def without_spaces(text):
    return "".join(text.split())


LITERAL = [
    "2*3*4 = 24",
    "a*b*c",
    "x**2 + y**2 = z**2",
    "(a+b)*(c+d)*(e-f)",
    "5 *3* 2",
    "长*宽*高",
    "f(*args, **kwargs)",
    "*.py,*.txt",
    "src/**/*.py",
    "__init__ calls snake_case_name",
    "from $5 to $10, or $5-$6",
    "5 $ = 4 $",
    "$HOME/$USER",
    r"C:\Users\.config and \\server\share",
    r"^\d+\.\(\d\+$",
    r"see \[1\]",
    "&amp; &copy; &#35;",
    "handlers[name](event)",
    "handlers[name]()",
    "[a](https://b:c)",
    "<b>a</b> < 3 > 2",
    "~5 to ~~6",
]
LITERAL_LINES = [
    "[1]: https://a.example/b",
    "Sum\n=",
    "12\n+ 3",
    "12\n- 3\n- 4",
    "12\n* 3",
    r"C:\Users\*.txt and D:\_old",
    "42.",
    "-",
    ">= 5",
    "> 0",
    ">>> 1+1",
    "$$\nx\n- y",
    "f(**options) at x*",
]


@pytest.mark.parametrize("text", [*LITERAL, *LITERAL_LINES, "> a\n" + "> " * 60 + "deep", "- " * 60 + "deep"])
def test_what_only_looks_like_markup_stays(text):
    assert without_spaces(Shown(text).text) == without_spaces(text)


@pytest.mark.parametrize(
    ("text", "shown", "tag"),
    [
        (r"\(\pi r^2\)", r"⟦\pi r^2⟧", "msup"),
        (r"$a\,b$", r"⟦a\,b⟧", "mspace"),
        (r"so $ x_1 * y_1 * z $.", "so ⟦x_1 * y_1 * z⟧.", "msub"),
        ("$$\nx\n=\n2\n$$", "⟦x = 2⟧", "math"),
        ("Then: \\[\na\n- b\n\\] holds.", "Then: ⟦a - b⟧ holds.", "math"),
        ("$$\na\n\n+ b\n$$", "⟦a + b⟧", "math"),
        ("\\begin{align}\na &= b\n\\end{align}", r"⟦\begin{align} a &= b \end{align}⟧", "mtable"),
        ("$50% + x$", r"⟦50\% + x⟧", "math"),
        (r"$\unknown{<b>}$", r"$\unknown{<b>}$", "code"),
        (r"$\newcommand{\a}{x\a}\a$", r"$\newcommand{\a}{x\a}\a$", "code"),
        ("`$x$` and $y$", "$x$ and ⟦y⟧", "code"),
        ("| a | b |\n|---|---|\n| `x | y` rest | z |", "a b x | y rest z", "code"),
        ("| a | b |\n|---|---|\n| $|x|$ | $\\|y\\|$ |", r"a b ⟦|x|⟧ ⟦\|y\|⟧", "td"),
        ("| a | b |\n|---|---|\n| $5 | 6$ |\n| 1 | 2 | 3 |", "a b $5 6$ 1 2 | 3", "td"),
        ("**注意：**请先关火。", "注意：请先关火。", "strong"),
        ("请**“先”**关火", "请“先”关火", "strong"),
        ("***both*** and (*one*), **a**/**b**", "both and (one), a/b", "em"),
        ("3. a\n7. b\n7. c", "3. a 7. b 7. c", "ol"),
        ("```print(1)\nx\n```", "print(1) x", "pre"),
        ("```pycon\nno prompt", "pycon no prompt", "pre"),
    ],
)
def test_markup_is_rendered_and_all_else_stays(text, shown, tag):
    found = Shown(text)
    assert without_spaces(found.text) == without_spaces(shown) and tag in found.tags


WORDS = ["word", "Größe", "שלום", "世界", "3.14", "a+b", "x=1", "n-1", "50%", "p/q", "i<j", "2^8"]
FORMULAS = [r"\frac{a_1}{b_2}", "x*y*z", r"a\,b", "|x|", r"\{1, 2\}", r"\|v\|^2", "a<b", r"\sum_{i=1}^n i"]
CODE = ["a | b", "x*y*z", "$a$", "<i>", r"\(", "a_b_c", "if a || b:", "# 1"]


def drawn_span(draw):
    """Return some Markdown within a line, and what has to be shown of it."""
    word = draw.choice(WORDS)
    match draw.randrange(6):
        case 0:
            mark = draw.choice(["*", "**", "***", "_", "~~"])
            return mark + word + mark, word
        case 1:
            formula = draw.choice(FORMULAS)
            return draw.choice(["$%s$", r"\(%s\)", "$$%s$$", r"\[%s\]"]) % formula, f"⟦{formula}⟧"
        case 2:
            code = draw.choice(CODE)
            return f"`{code}`", code
        case 3:
            return f"[{word}](https://a.example/b)", f"{word}⟨https://a.example/b⟩"
        case 4:
            literal = draw.choice([one for one in LITERAL if not {"$", "~"} & set(one)])
            return literal, literal
    return word, word


def drawn_line(draw):
    written, shown = zip(*(drawn_span(draw) for _ in range(draw.randint(1, 4))), strict=True)
    return " and ".join(written), "and".join(shown)


def drawn_block(draw):
    written, shown = zip(*(drawn_line(draw) for _ in range(4)), strict=True)
    match draw.randrange(6):
        case 0:
            return "| {} | {} |\n|:--|--:|\n| {} | {} |".format(*written), "".join(shown)
        case 1:
            code = "\n".join(draw.sample(CODE + LITERAL, 4))
            language = draw.choice(["", "python", "unheard-of"])
            return f"```{language}\n{code}\n```", language + code
        case 2:
            formula = f"\n{draw.choice(['=', '-', '+', '*', '>'])}{draw.choice(' ' + chr(10))}".join(FORMULAS[:3])
            return draw.choice(["$$\n%s\n$$", "\\[\n%s\n\\]"]) % formula, f"⟦{formula}⟧"
        case 3:
            return "5. {}\n   - {}\n   - {}\n9. {}".format(*written), "5.{}{}{}9.{}".format(*shown)
        case 4:
            return "## {}\n> So {}\n\n{}\n{}".format(*written), "{}So{}{}{}".format(*shown)
    return written[0], shown[0]


def test_a_drawn_answer_shows_exactly_what_is_not_markup():
    for seed in range(by_effort(quick=150, usual=150, long=1500)):
        draw = random.Random(seed)
        written, shown = zip(*(drawn_block(draw) for _ in range(3)), strict=True)
        answer = "\n\n".join(written)
        assert without_spaces(Shown(answer).text) == without_spaces("".join(shown)), f"seed {seed}:\n{answer}"


def test_no_letter_digit_or_sign_of_equality_is_lost_in_any_heap_of_marks():
    marks = [*'*_`$|\\[]()<>#-+:!&;~"{}%.=\n\n   ', "**", "$$", "```", "\n|-|-|\n", "\n- ", "\n> ", "\n1. ", "\n    "]
    for seed in range(by_effort(quick=1000, usual=1000, long=15_000)):
        draw = random.Random(seed)
        answer = "".join(draw.choice(marks if draw.random() < 0.7 else "abc123é世") for _ in range(40))
        kept = [[one for one in text if one.isalnum() or one == "="] for text in (answer, Shown(answer).text)]
        assert kept[0] == kept[1], f"seed {seed}: {answer!r}"
