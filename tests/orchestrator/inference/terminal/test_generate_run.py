"""`tessera generate --run` writes what the stages answer, and says which route it took."""

from __future__ import annotations

import asyncio
import io

import pytest

from orchestrator.cli.main import main
from orchestrator.cli.parser import parse_arguments
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.tokenizer import ByteTokenizer
from orchestrator.environment.output.console import PlainConsole
from orchestrator.inference.commands.generate import writer_options
from orchestrator.inference.gateway.vocabulary import Vocabulary
from orchestrator.inference.terminal.generate_run import write_answer
from tests.orchestrator.inference.gateway.support import Stages


@pytest.mark.parametrize(("more", "prompt"), [([], b"Hi"), (["--chat"], b"User:\nHi\nAssistant:\n")])
def test_the_text_goes_to_standard_output_and_the_route_beside_it(more, prompt, capsys):
    stages, out = Stages("so\x1b[2J ü", {0: ("ada", "ben"), 3: ("ada", "cleo")}), io.StringIO()
    options = parse_arguments(["generate", "--run", "--prompt", "Hi", "--seed", "3", *more])
    vocabulary = Vocabulary(ChatTokenizer(ByteTokenizer()), (0,), is_chat=False)
    asyncio.run(write_answer(stages, vocabulary, options.prompt, writer_options(options), PlainConsole(file=out)))
    assert out.getvalue() == "so[2J ü\n"
    assert capsys.readouterr().err == "Route: ada > ben, then ada > cleo (commit 7).\n"
    assert [(bytes(one.prompt), one.max_tokens, one.seed) for one in stages.asked] == [(prompt, 256, 3)]


def test_a_run_excludes_what_only_a_local_model_has(capsys):
    assert main(["generate", "folder", "--run", "one"]) == 2 and "With --run" in capsys.readouterr().err
    with pytest.raises(SystemExit):
        parse_arguments(["generate", "--prompt", "Hi"])
    assert parse_arguments(["generate", "--prompt", "Hi", "folder"]).checkpoints == "folder"
