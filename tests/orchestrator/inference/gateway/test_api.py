"""The gateway as the official client and other programs see it."""

from __future__ import annotations

import json
import logging
import socket
from contextlib import closing
from http.client import HTTPConnection

import openai
import pytest

from actors.inference.serving.requests import Reason, RefusedError
from orchestrator.inference.gateway import server
from tests.orchestrator.inference.gateway.support import CONTEXT, ROUTE, serving, until

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:deprecated$")]  # the client says so of completions
MODEL, HELLO = "our/model", [{"role": "user", "content": "Hello"}]


@pytest.fixture
def served(tmp_path):
    with serving(tmp_path) as one:
        yield one


@pytest.fixture
def client(served):
    with served.client() as one:
        yield one


def post(served, body, path="/v1/completions", method="POST", **headers):
    """Return the status, the headers and the body of the answer."""
    with closing(HTTPConnection("127.0.0.1", served.port, timeout=60)) as connection:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        connection.request(method, path, body if isinstance(body, bytes) else json.dumps(body), named)
        answer = connection.getresponse()
        return answer.status, answer.headers, json.loads(answer.read() or "null")


def opened(served, **body):
    """Return a socket that has sent a request, and reads nothing."""
    content, one = json.dumps({"prompt": "a", **body}), socket.socket()
    one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
    one.connect(("127.0.0.1", served.port))
    head = f"POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(content)}\r\n\r\n"
    one.sendall((head + content).encode())
    return one


def test_models_completions_and_chat(served, client):
    assert [(one.id, one.max_model_len) for one in client.models.list()] == [(MODEL, CONTEXT)]
    assert client.models.retrieve(MODEL).id == MODEL
    text = client.completions.create(model=MODEL, prompt="ab", max_tokens=3, temperature=0.5, top_p=0.8, seed=-2)
    assert (text.choices[0].text, text.choices[0].finish_reason) == ("Gr", "length"), "half of ü is left out"
    assert (text.usage.prompt_tokens, text.usage.completion_tokens, text.usage.total_tokens) == (2, 3, 5)
    asked = served.stages.asked[0]
    assert (asked.prompt, asked.temperature, asked.top_p, asked.seed) == ((97, 98), 0.5, 0.8, 2**63 - 2)
    parts = [{"type": "text", "text": "one"}, {"type": "text", "text": "two"}]
    messages = [{"role": "developer", "content": "Be brief"}, {"role": "user", "content": parts, "name": "ada"}]
    neutral = {"frequency_penalty": 0.0, "logprobs": False, "stop": None, "tools": [], "extra_body": {"unknown": 1}}
    chat = client.chat.completions.create(model=MODEL, messages=messages, max_completion_tokens=99, **neutral)
    assert (chat.choices[0].message.content, chat.choices[0].finish_reason) == (served.stages.text, "stop")
    assert bytes(served.stages.asked[1].prompt) == b"System:\nBe brief\nUser:\none\ntwo\nAssistant:\n"
    assert served.stages.asked[1].max_tokens == 99
    assert chat.tessera == {"route": list(ROUTE), "commit": 7}


def test_each_prompt_gets_n_choices_with_seeds_of_their_own(served, client):
    reply = client.completions.create(model=MODEL, prompt=[[97], [98, 99]], n=2, seed=5, max_tokens=2, echo=True)
    assert [(one.index, one.text) for one in reply.choices] == [(0, "aGr"), (1, "aGr"), (2, "bcGr"), (3, "bcGr")]
    assert [one.seed for one in served.stages.asked] == [5, 6, 5, 6]
    assert (reply.usage.prompt_tokens, reply.usage.completion_tokens) == (3, 8)


def test_a_stream_has_whole_characters_and_no_part_of_a_stop_string(served, client):
    options = {"stream": True, "stream_options": {"include_usage": True}, "stop": ["世X", " END"]}
    *chunks, last = client.chat.completions.create(model=MODEL, messages=HELLO, **options)
    pieces = [chunk.choices[0].delta.content for chunk in chunks]
    assert [piece for piece in pieces if piece] == ["G", "r", "ü", "ß", "e", ",", " ", "世界", "!"]
    assert chunks[0].choices[0].delta.role == "assistant"
    assert [chunk.choices[0].finish_reason for chunk in chunks] == [None] * (len(chunks) - 1) + ["stop"]
    assert (last.choices, last.usage.completion_tokens) == ([], len("Grüße, 世界! END".encode()))
    assert served.stages.caches == 0
    stream = client.completions.create(model=MODEL, prompt="a", stream=True, stop="it is", max_tokens=99)
    assert "".join(chunk.choices[0].text for chunk in stream) == served.stages.text


@pytest.mark.parametrize("stream", [False, True])
def test_refusals_of_the_stages_have_their_status(served, client, stream):
    for reason, status in ((Reason.TOO_MANY, 429), (Reason.STAGE_MISSING, 503), (Reason.INVALID, 400)):
        served.stages.refusal = (0, RefusedError(reason, "Not now."))
        with pytest.raises(openai.APIStatusError, match="Not now") as raised:
            client.chat.completions.create(model=MODEL, messages=HELLO, stream=stream, n=2)
        assert raised.value.status_code == status
    served.stages.refusal = (4, RefusedError(Reason.STAGE_MISSING, "Stage 1 is lost."))
    with pytest.raises(openai.APIError, match="Stage 1 is lost") as raised:
        list(client.chat.completions.create(model=MODEL, messages=HELLO, stream=stream))
    assert raised.value.code == "stage_missing"
    until(lambda: served.stages.caches == served.gateway.under_way == 0)


def test_a_wrong_request_gets_an_error_object_that_names_the_field(served, client):
    with pytest.raises(openai.NotFoundError, match="serves 'our/model'"):
        client.chat.completions.create(model="gpt-4", messages=HELLO)
    image, tool = {"type": "image_url", "image_url": {"url": "x"}}, {"type": "function", "function": {"name": "f"}}
    for change, param, code in (
        ({"extra_body": {"mirostat": 2}}, "mirostat", "unsupported_parameter"),
        ({"tools": [tool] * 129}, "tools", "invalid_value"),
        ({"tool_choice": "required"}, "tool_choice", "invalid_value"),
        ({"response_format": {"type": "yaml"}}, "response_format", "invalid_value"),
        ({"extra_body": {"json_schema": {"type": "nothing"}}}, "json_schema", "invalid_value"),
        ({"extra_body": {"json_schema": {"$ref": "other.json"}}}, "json_schema", "invalid_value"),
        ({"extra_body": {"json_schema": {"enum": [*range(10**5)]}}}, "json_schema", "invalid_value"),
        ({"extra_body": {"json_schema": '{"a":' * 99 + "1" + "}" * 99}}, "json_schema", "invalid_value"),
        ({"extra_body": {"chat_template_kwargs": {"messages": []}}}, "chat_template_kwargs", "invalid_value"),
        ({"temperature": -1}, "temperature", "invalid_value"),
        ({"max_tokens": True}, "max_tokens", "invalid_value"),
        ({"messages": []}, "messages", "invalid_value"),
        ({"messages": [{"role": "user", "content": [image]}]}, "messages[0]", "invalid_value"),
        ({"messages": [{"role": "user", "content": "a" * CONTEXT}]}, "messages", "context_length_exceeded"),
        ({"messages": [{"role": "user", "content": "a" * 10**6}]}, "messages", "context_length_exceeded"),
    ):
        with pytest.raises(openai.BadRequestError) as raised:
            client.chat.completions.create(**{"model": MODEL, "messages": HELLO} | change)
        assert (raised.value.param, raised.value.code) == (param, code)
    for body in (b"{", b"[]", b"\xff", b"[" * 10**5, b'{"prompt":"a","top_p":NaN}', {}, {"prompt": [2**70]}):
        status, _, answer = post(served, body)
        assert (status, answer["error"]["type"]) == (400, "invalid_request_error")
    assert post(served, b"", Content_Length=str(server.MAX_BODY + 1))[0] == 413
    assert post(served, {}, "/v1/embeddings")[2]["error"]["code"] == "unknown_url"
    assert not served.stages.asked
    assert post(served, {"prompt": "cut \ud83d", "max_tokens": 1.0})[0] == 200


def test_a_base_model_says_that_it_has_no_chat_template(tmp_path):
    with serving(tmp_path, is_chat=False) as served:
        status, _, answer = post(served, {"messages": HELLO}, "/v1/chat/completions")
    assert status == 400 and "use /v1/completions" in answer["error"]["message"]


def test_too_many_are_refused_and_those_who_hang_up_free_their_caches(served, client):
    served.stages.pause_at = 2
    clients = [opened(served, stream=False), opened(served, stream=True), opened(served, n=2)]
    until(lambda: served.stages.caches == 4)
    with pytest.raises(openai.RateLimitError):
        client.completions.create(model=MODEL, prompt="a")
    for one in clients:
        one.close()
    until(lambda: served.stages.caches == served.gateway.under_way == 0)


def test_a_client_that_does_not_read_is_dropped(served, monkeypatch):
    monkeypatch.setattr(server, "CLIENT_S", 0.2)
    served.stages.text = "a" * 1000
    served.stages.routes = {place: (f"{place}" * 10_000,) for place in range(1000)}  # fills the buffers
    with opened(served, stream=True, max_tokens=1000) as slow:
        until(lambda: served.stages.asked and served.stages.caches == served.gateway.under_way == 0)
        assert b"[DONE]" not in b"".join(iter(lambda: slow.recv(1 << 20), b""))


def test_web_pages_and_proxies_need_a_key_on_loopback(served):
    key = f"Bearer {served.keys.create('page')}"
    for foreign in ({"Host": "evil.example"}, {"Origin": "https://evil.example"}, {"X_Forwarded_For": "192.0.2.1"}):
        status, headers, _ = post(served, {"prompt": "a"}, **foreign)
        assert (status, headers["Access-Control-Allow-Origin"]) == (403, None)
        assert post(served, {"prompt": "a"}, Authorization=key, **foreign)[0] == 200
    page = {"Origin": "https://chat.example", "Authorization": key}
    assert post(served, {"prompt": "a"}, **page)[1]["Access-Control-Allow-Origin"] == "*"
    status, headers, _ = post(served, {"prompt": "a"}, **page | {"Authorization": key[:-1]})
    assert (status, headers["Access-Control-Allow-Origin"]) == (401, "*")
    assert post(served, b"", method="OPTIONS", Access_Control_Request_Headers="authorization")[0] == 204
    assert post(served, b"", method="OPTIONS", Access_Control_Request_Headers="content-type")[0] == 403


def test_a_key_works_until_it_is_revoked_and_is_kept_nowhere(served, client, caplog):
    caplog.set_level(logging.DEBUG, "tessera")
    served.guard.needs_key, key = True, served.keys.create("alice")
    for wrong in ("none", key[:-1]):
        with pytest.raises(openai.AuthenticationError):
            client.with_options(api_key=wrong).models.list()
    served.stages.pause_at, alice = 2, client.with_options(api_key=key)
    stream = alice.completions.create(model=MODEL, prompt="a", stream=True)
    assert served.stages.asked[0].account == "alice"
    served.keys.revoke("alice")
    served.stages.go_on = True
    with pytest.raises(openai.APIError, match="revoked"):
        list(stream)
    with pytest.raises(openai.AuthenticationError) as raised:
        alice.models.list()
    with socket.create_connection(("127.0.0.1", served.port)) as malformed:
        malformed.sendall(f"GET / HTTP/1.1\r\nAuthorization : Bearer {key}\r\n\r\n".encode())
        assert b" 400 " in malformed.recv(1000)
    assert key[4:] not in served.keys.path.read_text() + caplog.text + str(raised.value)
