"""The real Codex, Ollama, llama.cpp and its converter to GGUF, if they are on the path. They need only loopback:

unshare --net sh -c 'ip link set lo up; HF_HUB_OFFLINE=1 scripts/test tests/system/test_other_programs.py'
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import pytest
import transformers

from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from tests.orchestrator.artifacts.export.runs import base_model, greedy, loaded, sentencepiece_tokenizer, train
from tests.orchestrator.data.chat.models import smollm
from tests.orchestrator.inference.gateway import support
from tests.orchestrator.inference.gateway.test_agents import turns, vocabulary_of
from tests.ports import free_ports

pytestmark = [pytest.mark.connected, pytest.mark.slow]
CODEX_CONFIG = """
model = "our/model"
model_provider = "tessera"
check_for_update_on_startup = false
analytics.enabled = false
feedback.enabled = false
features.plugins = false

[model_providers.tessera]
name = "Tessera"
base_url = "{url}"
"""


class Agent(support.Stages):
    """Asks for a file, and then repeats what the tool has returned."""

    async def generate(self, request):
        prompt = self.tokenizer.decode(request.prompt, special=True)
        call = {"name": "exec_command", "arguments": {"cmd": "cat note.txt"}}
        has_result = "the heron sulks" in prompt
        self.text = "It says: the heron sulks." if has_result else f"<tool_call>\n{json.dumps(call)}\n</tool_call>"
        async for update in super().generate(request):
            yield update


@pytest.mark.skipif(not shutil.which("codex"), reason="needs Codex")
def test_codex_finishes_a_turn_with_a_call_of_a_tool(tmp_path, monkeypatch):
    monkeypatch.setattr(support, "CONTEXT", 200_000)
    vocabulary = vocabulary_of("qwen3")
    stages = Agent(encode=lambda text: vocabulary.tokenizer.encode_with_offsets(text)[0])
    stages.tokenizer = vocabulary.tokenizer
    (tmp_path / "note.txt").write_text("the heron sulks")
    with support.serving(tmp_path, stages=stages, vocabulary=vocabulary) as served:
        (tmp_path / "config.toml").write_text(CODEX_CONFIG.format(url=served.url))
        command = ["codex", "exec", "--skip-git-repo-check", "--sandbox", "read-only", "What does note.txt say?"]
        own = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "CODEX_HOME": str(tmp_path)}
        done = subprocess.run(command, cwd=tmp_path, env=own, input="", capture_output=True, text=True, timeout=300)
    assert done.returncode == 0 and done.stdout.strip() == "It says: the heron sulks.", done.stderr
    assert len(stages.asked) == 2


@pytest.fixture
def ollama(tmp_path, monkeypatch):
    """Yield a function that imports a folder as the guide does, and returns the reply to a chat or Ollama's refusal."""
    if not shutil.which("ollama"):
        pytest.skip("needs Ollama")
    monkeypatch.chdir(tmp_path)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    own = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "OLLAMA_HOST": address, "OLLAMA_NO_CLOUD": "1"}

    def chat(folder, messages, tokens=40, **more):
        made = subprocess.run(["ollama", "create", "mine", "-f", f"{folder}/Modelfile"], env=own, capture_output=True)
        if made.returncode:
            return made.stderr.decode()
        options = {"temperature": 0, "num_predict": tokens, "repeat_penalty": 1, "num_thread": 1}
        body = json.dumps({"model": "mine", "messages": messages, "stream": False, "options": options, **more})
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{address}/api/chat", body.encode(), 300) as reply:
            return json.load(reply)

    with subprocess.Popen(["ollama", "serve"], env=own, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as server:
        try:
            support.until(lambda: subprocess.run(["ollama", "list"], env=own, capture_output=True).returncode == 0)
            yield chat
        finally:
            server.terminate()


def through_gguf(folder, kind="q8_0"):
    """Convert an export as the guide does, and return the folder of the new Modelfile.

    The converter must import the transformers that it was written for: with version 5, build 6191 loses `rope_theta`.
    """
    if (converter := shutil.which("convert_hf_to_gguf.py")) is None:
        pytest.skip("needs llama.cpp's converter")
    command = [sys.executable, converter, folder, "--outfile", "my-model.gguf", "--outtype", kind]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    subprocess.run(f"sed 's|^FROM .*|FROM ./my-model.gguf|' {folder}/Modelfile > Modelfile", shell=True, check=True)
    return "."


@pytest.mark.parametrize("converts", [False, True])
def test_ollama_answers_and_stops_as_transformers_does_with_an_export_of_smollm2(ollama, converts):
    train(f"model.pretrained={smollm()}", "model.lora_rank=1", steps=0)
    assert main(["export", "kept", "out", "--dtype", "original"]) == 0
    messages = [{"role": "user", "content": "What is the capital of France?"}]
    tokenizer = transformers.AutoTokenizer.from_pretrained("out")
    ids = tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
    reply = ollama(through_gguf("out") if converts else "out", messages)
    assert (reply["prompt_eval_count"], reply["done_reason"]) == (len(ids), "stop")
    assert reply["message"]["content"] == tokenizer.decode(greedy(loaded("out", dtype="float32"), ids, 40))


@pytest.mark.parametrize(
    ("family", "template", "scaling", "refusal"),
    [
        ("llama 3", "llama3_1", {}, ""),
        ("qwen2.5", "qwen2_5", {"rope_parameters": {"rope_type": "default", "rope_theta": 1e6}}, ""),
        ("qwen2.5", "qwen2_5", {}, "rope_scaling"),  # it has YaRN
        ("qwen3", "qwen3", {}, "unsupported architecture"),
        ("mistral", "mistral", {}, "unsupported architecture"),
    ],
)
def test_ollama_imports_the_families_that_the_guide_names_with_their_templates(
    ollama, family, template, scaling, refusal
):
    base_model(family, hidden_size=64, head_dim=16, intermediate_size=64, **scaling)
    settings = {"eos_token": "<|endoftext|>", "chat_template": vocabulary_of(template).tokenizer.template.source}
    Path("base/tokenizer_config.json").write_text(json.dumps(settings))
    train("model.pretrained=base")
    assert main(["export", "kept", "out"]) == 0
    if refusal:
        assert refusal in ollama("out", turns("user"))
        return
    tokenizer = transformers.AutoTokenizer.from_pretrained("out")
    for messages in (turns("user"), turns("system", "user", "assistant", "user")):
        reply = ollama("out", messages, _debug_render_only=True)
        assert isinstance(reply, dict), reply[-300:]
        rendered = reply["_debug_info"]["rendered_template"]
        assert rendered == tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
    assert ollama("out", turns("user"))["eval_count"] > 0


@pytest.mark.parametrize("family", ["qwen3", "mistral"])
def test_the_families_whose_folders_ollama_refuses_answer_through_gguf(ollama, family):
    """The converter knows only published tokenizers, so the tiny models have that of SmolLM2."""
    base_model(family, hidden_size=64, head_dim=16, intermediate_size=64, vocab_size=49_152)
    tokenizer = transformers.AutoTokenizer.from_pretrained(smollm())
    tokenizer.chat_template = vocabulary_of(family).tokenizer.template.source
    tokenizer.save_pretrained("base")
    train("model.pretrained=base")
    assert main(["export", "kept", "out"]) == 0
    folder = through_gguf("out")
    for messages in (turns("user"), turns("system", "user", "assistant", "user")):
        reply = ollama(folder, messages, _debug_render_only=True)
        assert isinstance(reply, dict), reply[-300:]
        rendered = reply["_debug_info"]["rendered_template"]
        assert rendered == tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
    ids = tokenizer.apply_chat_template(turns("user"), add_generation_prompt=True)["input_ids"]
    reply = ollama(folder, turns("user"), tokens=2)
    assert reply["prompt_eval_count"] == len(ids)
    assert reply["message"]["content"] == tokenizer.decode(greedy(loaded("out"), ids, 2))


@pytest.mark.skipif(not shutil.which("llama-server"), reason="needs llama.cpp")
@pytest.mark.parametrize("tokenizer", [smollm, sentencepiece_tokenizer])
def test_llama_cpp_continues_a_new_model_of_the_shipped_recipe_as_transformers_does(tokenizer, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shipped = load(str(RUN_CONFIGS / "open_3b.yaml")).model
    recipe = [f"model.{name}={getattr(shipped, name)}" for name in ("family", "mask_documents", "rope_theta")]
    train(*recipe, "model.hidden_size=64", "model.num_layers=2", f"data.tokenizer={tokenizer()}", steps=12)
    assert main(["export", "kept", "out"]) == 0
    assert main(["export", "kept", "to-convert", "--for-gguf"]) == 0
    through_gguf("to-convert", "f32")
    (port,) = free_ports(1)

    def ask(route, **body):
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with contextlib.suppress(OSError):
            try:
                with direct.open(f"http://127.0.0.1:{port}/{route}", json.dumps(body).encode()) as reply:
                    return json.load(reply)["tokens"]
            except urllib.error.HTTPError as loading:
                loading.close()

    text = "The baker hides"
    ids = transformers.AutoTokenizer.from_pretrained("out")(text).input_ids
    command = ["llama-server", "-m", "my-model.gguf", "--host", "127.0.0.1", "--port", str(port), "-t", "1"]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as server:
        try:
            support.until(lambda: ask("tokenize", content=text))
            # It adds one token at most, so a separator before a BOS has to be passed.
            assert ask("tokenize", content=text, add_special=True) == (ids if tokenizer is smollm else ids[1:])
            found = ask("completion", prompt=ids, n_predict=12, temperature=0, return_tokens=True)
        finally:
            server.terminate()
    assert len(set(found)) > 3 and found[:12] == greedy(loaded("out"), ids, 12)
