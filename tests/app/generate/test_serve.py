"""``thinwire serve`` takes what clients send, and gives them the answers of transformers."""

import contextlib
import http.client
import json
import os
import random
import re
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import jsonschema
import psutil
import pytest
import transformers

from tests import forks
from tests.app.generate.test_chat import FINETUNE, QUESTIONS, TOKENS, expected_turns, prepare
from tests.models import todays
from thinwire.app.cli import main, serve
from thinwire.app.generate.serve import answer_orders
from thinwire.app.generate.serving import engine
from thinwire.app.generate.serving import server as http_server
from thinwire.app.generate.serving.request import ApiError, parse_request
from thinwire.app.launch import launcher
from thinwire.models.generate import StageMemoryError

HELLO = [{"role": "user", "content": "Hello"}]
CONTEXT = 1900  # that the scripted ranks announce
PATH = "/v1/chat/completions"
PARAMETERS = {"city": {"type": "string", "description": "a"}}
PARAMETERS |= {"days": {"type": "integer", "description": "b"}}
FUNCTION = {"name": "forecast", "description": "The weather"}
FUNCTION |= {"parameters": {"type": "object", "properties": PARAMETERS}}
TOOLS = [{"type": "function", "function": FUNCTION}]


def wait_until(holds, process, seconds=100):
    end = time.monotonic() + seconds
    while not (found := holds()):
        assert process.poll() is None, process.err.read_text()
        assert time.monotonic() < end, process.err.read_text()
        time.sleep(0.02)
    return found


class Endpoint:
    """The server of a process, once that has shown its address."""

    def __init__(self, process, folder, key="any"):
        import openai

        self.process = process
        self.folder = folder
        shown = wait_until(lambda: re.search(r":(\d+)/v1", process.out.read_text()), process)
        self.port = int(shown[1])
        self.client = openai.OpenAI(
            base_url=f"http://127.0.0.1:{self.port}/v1",
            api_key=key,
            max_retries=0,
            timeout=30,
            http_client=openai.DefaultHttpxClient(trust_env=False),
        )

    def create(self, messages=HELLO, model="", **fields):
        return self.client.chat.completions.create(model=model, messages=messages, **fields)

    def collect(self, *arguments, **fields):
        """Return the choice that OpenAI's own helper assembles from a stream."""
        from openai.lib.streaming.chat import ChatCompletionStreamState

        state = ChatCompletionStreamState()
        for chunk in self.create(*arguments, stream=True, **fields):
            state.handle_chunk(chunk)
        return state.current_completion_snapshot.choices[0]

    def send(self, body, path=PATH, method="POST", **headers):
        """Send a request, and return its connection."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)
        text = body if isinstance(body, bytes) else json.dumps(body)
        connection.request(method, path, text, {"Content-Type": "application/json"} | headers)
        return connection

    def post(self, *arguments, **headers):
        with contextlib.closing(self.send(*arguments, **headers)) as connection:
            response = connection.getresponse()
            return response.status, json.load(response)

    def script(self, tokens, pause_s=0, pieces=0):
        """Let the scripted ranks answer with these tokens, or run out of memory for None."""
        (self.folder / "script.json").write_text(json.dumps([tokens, pause_s, pieces]))


class ScriptedGenerator:
    """Takes the place of the ranks. It notes each prompt, and how many tokens were taken."""

    cached_positions = 0

    def switch_weights(self, is_base):
        pass

    def set_sampling(self, sampling):
        Path("sampling.json").write_text(json.dumps(vars(sampling)))

    def tokens(self, prompt, most, ends, progress):
        tokens, pause_s, pieces = json.loads(Path("script.json").read_text())
        Path("prompt.json").write_text(json.dumps(prompt.tolist()))
        for piece in range(pieces):
            time.sleep(0.05)
            if not progress(piece):
                return
        if tokens is None:
            raise StageMemoryError("stage 1 has run out of memory")
        count = 0
        try:
            for token in tokens[:most]:
                time.sleep(pause_s)
                count += 1
                yield SimpleNamespace(id=token)
        finally:
            Path("taken").write_text(str(count))


def serve_script(*words):
    """Run the command, with scripted ranks in its own process and a queue of two."""

    def launch(job):
        job.on_started()
        return answer_orders(ScriptedGenerator(), True, CONTEXT)

    launcher.launch = launch
    engine._MAX_WAITING = 2
    http_server._KEEP_ALIVE_S = 0.2
    return forks.command(("serve", "model", "--port=0", *words))


@contextlib.contextmanager
def scripted_server(folder, family, *words, **changes):
    todays.save(family, folder / "model", num_hidden_layers=2, **changes)
    settings = transformers.GenerationConfig.from_pretrained(folder / "model")
    settings.update(do_sample=True, top_k=20, top_p=0.95)
    settings.save_pretrained(folder / "model")
    with forks.Fork(partial(serve_script, *words), folder) as process:
        server = Endpoint(process, folder)
        server.tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "model")
        yield server
        assert "Traceback" not in process.err.read_text()


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    folder = tmp_path_factory.mktemp("served")
    with scripted_server(
        folder, "qwen3", "--system=Be brief.", max_position_embeddings=2000
    ) as one:
        yield one


def say(server, text, pause_s=0):
    server.script(server.tokenizer.encode(text, add_special_tokens=False), pause_s)


def test_thoughts_and_stop_strings_are_the_same_whole_and_streamed(qwen):
    say(qwen, "<think>\nEND? Grüße\n</think>\n\nOne EN two 😀 END three<|im_end|>")
    for stop, limit, text, reason in [
        (None, 500, "One EN two 😀 END three", "stop"),
        (["never", "END"], 500, "One EN two 😀 ", "stop"),
        ("three!", 500, "One EN two 😀 END three", "stop"),
        (None, 1, "", "length"),
    ]:
        fields = {"stop": stop, "max_tokens": limit}
        for choice in (qwen.create(**fields).choices[0], qwen.collect(**fields)):
            assert (choice.message.content, choice.finish_reason) == (text, reason)
            assert getattr(choice.message, "reasoning_content", "") == (text and "END? Grüße")


@pytest.mark.parametrize(
    ("system", "expected", "arguments"),
    [(None, "Be brief.", {}), ("", None, {}), ("Own.", "Own.", {"enable_thinking": False})],
)
def test_the_prompt_and_its_usage_are_those_of_transformers(qwen, system, expected, arguments):
    say(qwen, "Hi<|im_end|>")
    opening = [] if system is None else [{"role": "developer", "content": system}]
    parts = [{"role": "user", "content": [{"type": "text", "text": x} for x in ("Hel", "lo")]}]
    extra = {"chat_template_kwargs": arguments}
    options = {"stream": True, "stream_options": {"include_usage": True}, "extra_body": extra}
    *_, last = qwen.create(opening + parts, **options)
    messages = [{"role": "system", "content": expected}] * bool(expected)
    messages.append({"role": "user", "content": "Hel\nlo"})
    prompt = qwen.tokenizer.apply_chat_template(messages, add_generation_prompt=True, **arguments)
    assert json.loads((qwen.folder / "prompt.json").read_text()) == prompt["input_ids"]
    usage = last.usage
    assert (usage.prompt_tokens, usage.completion_tokens) == (len(prompt["input_ids"]), 3)


def check_calls(server):
    """Let the model say what its template writes for two calls, and send their results back."""
    arguments = [{"city": "Köln", "days": 3}, {"city": "7", "days": 1}]
    calls = [
        {"type": "function", "function": {"name": "forecast", "arguments": x}} for x in arguments
    ]
    render = partial(server.tokenizer.apply_chat_template, tools=TOOLS, tokenize=False)
    question = [{"role": "system", "content": "Call."}, *HELLO]
    prompt = render(question, add_generation_prompt=True)
    whole = render([*question, {"role": "assistant", "content": "", "tool_calls": calls}])
    shared = re.sub("<[^>]*$", "", os.path.commonprefix([prompt, whole]))  # noqa: RUF071
    say(server, whole.removeprefix(shared) + server.tokenizer.eos_token)
    for choice in (
        server.collect(question, tools=TOOLS),
        server.create(question, tools=TOOLS).choices[0],
    ):
        message = choice.message
        assert (choice.finish_reason, message.content or "") == ("tool_calls", "")
        assert [json.loads(call.function.arguments) for call in message.tool_calls] == arguments
    ids = [call.id for call in message.tool_calls]
    results = [{"role": "tool", "tool_call_id": number, "content": "Rain"} for number in ids]
    server.create([*question, message, *results], tools=TOOLS)
    calls = [call | {"id": number} for call, number in zip(calls, ids, strict=True)]
    chat = [*question, {"role": "assistant", "content": "", "tool_calls": calls}, *results]
    sent = json.loads((server.folder / "prompt.json").read_text())
    assert server.tokenizer.decode(sent) == render(chat, add_generation_prompt=True)


def test_calls_of_tools_are_parsed_and_a_damaged_one_stays_text(qwen):
    check_calls(qwen)
    for text in ("Only text.", 'Look. <tool_call>\n{"name": \n</tool_call>'):
        say(qwen, f"{text}<|im_end|>")
        for choice in (qwen.create(tools=TOOLS).choices[0], qwen.collect(tools=TOOLS)):
            assert (choice.message.content, choice.finish_reason) == (text, "stop")


@pytest.mark.long
@pytest.mark.parametrize("family", ["qwen3.5", "gemma4"])
def test_the_calls_of_other_families_are_parsed(tmp_path, family):
    with scripted_server(tmp_path, family) as server:
        check_calls(server)


def test_unknown_fields_are_noted_once_and_sampling_has_the_models_defaults(qwen):
    say(qwen, "Hi<|im_end|>")
    tools = [{"type": "function", "function": FUNCTION | {"strict": True}}, {"type": "web_search"}]
    messages = [HELLO[0] | {"cache_control": {"type": "ephemeral"}}]
    for extra, top_k in [({}, 20), ({"top_k": 3}, 3)]:
        fields = {"presence_penalty": 0.5, "temperature": 1, "extra_body": extra}
        assert qwen.create(messages, tools=tools, **fields).choices[0].message.content == "Hi"
        sampling = json.loads((qwen.folder / "sampling.json").read_text())
        assert (sampling["top_k"], sampling["top_p"]) == (top_k, 0.95)
    screen = qwen.process.err.read_text()
    for name in ("presence_penalty", "messages.cache_control", "strict", "web_search"):
        assert screen.count(f"'{name}'") == 1


def test_an_answer_that_has_left_its_grammar_is_an_error(qwen):
    say(qwen, "{<|im_end|>")
    status, document = qwen.post({"messages": HELLO, "response_format": {"type": "json_object"}})
    assert (status, document["error"]["param"]) == (400, "response_format")


def test_a_client_that_hangs_up_ends_its_answer_and_a_full_queue_refuses(qwen):
    say(qwen, "a " * 900, pause_s=0.05)
    taken = qwen.folder / "taken"
    taken.unlink(missing_ok=True)
    streamed = qwen.send({"messages": HELLO, "stream": True})
    response = streamed.getresponse()
    with ThreadPoolExecutor(3) as pool:
        waiting = [pool.submit(qwen.post, {"messages": HELLO, "max_tokens": 1}) for _ in range(3)]
        wait_until(lambda: any(future.done() for future in waiting), qwen.process)
        response.close()
        streamed.close()
    assert sorted(future.result()[0] for future in waiting) == [200, 200, 429]
    assert "broken off" in qwen.process.err.read_text()


def test_a_long_prompt_gets_keep_alives_and_ends_when_its_client_hangs_up(qwen):
    qwen.script([], pieces=10_000)  # These would take longer than the next request may.
    streamed = qwen.send({"messages": HELLO, "stream": True})
    with contextlib.closing(streamed), streamed.getresponse() as response:
        assert [response.readline() for _ in range(4)] == [b": keep-alive\n", b"\n"] * 2
    say(qwen, "Hi<|im_end|>", pause_s=0.1)
    assert qwen.collect().message.content == "Hi"
    assert "its client has hung up" in qwen.process.err.read_text()


def test_the_context_is_that_of_the_ranks_and_a_lack_of_memory_fails_one_answer(qwen):
    assert {model.max_model_len for model in qwen.client.models.list()} == {CONTEXT}
    qwen.script(None)
    status, document = qwen.post({"messages": HELLO})
    assert (status, document["error"]["code"]) == (400, "context_length_exceeded")
    assert "stage 1 has run out of memory" in document["error"]["message"]
    say(qwen, "Hi<|im_end|>")
    assert qwen.create().choices[0].message.content == "Hi"


def test_bad_requests_get_an_error_in_openais_form_and_the_next_one_works(qwen):
    say(qwen, "Hi<|im_end|>")
    good = {"messages": HELLO}

    def long(size):
        return {"messages": [{"role": "user", "content": "§" * size}]}

    for (status, document), expected in [
        (qwen.post(b"{"), (400, None)),
        (qwen.post(long(CONTEXT // 2)), (400, "context_length_exceeded")),
        (qwen.post(long(500_000)), (400, "context_length_exceeded")),
        (qwen.post(long(1_000_000)), (413, None)),
        (qwen.post(good | {"model": "other"}), (404, "model_not_found")),
        (qwen.post(good, **{"Content-Encoding": "br"}), (400, None)),
        (qwen.post(good, "/v1/completions"), (404, "unknown_url")),
        (qwen.post(good, PATH, "GET"), (405, "unknown_url")),
        (qwen.post(good, **{"Content-Type": "text/plain"}), (400, None)),
        (qwen.post(good, Origin="https://example.org"), (403, "foreign_origin")),
        (qwen.post(b"", "/v1/models", "GET", Host="example.org"), (403, "foreign_origin")),
    ]:
        assert (status, document["error"]["code"]) == expected
    _, document = qwen.post(good | {"chat_template_kwargs": {"tokenize": True}, "tools": TOOLS})
    assert document["error"]["param"] == "chat_template_kwargs"
    assert (
        "This model's maximum context length is" in qwen.post(long(CONTEXT))[1]["error"]["message"]
    )
    assert qwen.post(good, Host="host.docker.internal:8000")[0] == 200
    assert qwen.post(b"", PATH, "OPTIONS", Origin="https://example.org")[0] == 403
    with socket.create_connection(("127.0.0.1", qwen.port)) as plain:
        plain.sendall(b"\x16\x03\x01 no HTTP\r\n\r\n")
        assert b" 400 " in plain.recv(100)
    assert qwen.create().choices[0].message.content == "Hi"


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"n": 2}, "n"),
        ({"logprobs": True}, "logprobs"),
        ({"response_format": {"type": "json_schema"}}, "response_format.json_schema"),
        ({"tool_choice": "required"}, "tool_choice"),
        ({"tools": TOOLS, "tool_choice": {"function": {"name": "other"}}}, "tool_choice"),
        ({"temperature": float("nan")}, "temperature"),
        ({"max_tokens": True}, "max_tokens"),
        ({"max_tokens": 0}, "max_tokens"),
        ({"stop": ["a"] * 17}, "stop"),
        ({"messages": []}, "messages"),
        ({"messages": HELLO * 4097}, "messages"),
        ({"tools": [{}] * 4097}, "tools"),
        ({"messages": [{"role": "user"}]}, "messages[0].content"),
        (
            {"messages": [{"role": "user", "content": [{"type": "image_url"}]}]},
            "messages[0].content",
        ),
        ({"messages": [*HELLO, {"role": "robot", "content": ""}]}, "messages[1].role"),
    ],
)
def test_a_field_that_cannot_be_honoured_is_named(fields, name):
    with pytest.raises(ApiError, match=re.escape(name)) as refusal:
        parse_request(json.dumps({"messages": HELLO} | fields).encode())
    assert (refusal.value.status, refusal.value.param) == (400, name)


def test_the_values_of_a_body_and_of_the_arguments_in_it_share_a_limit():
    call = {"function": {"name": "f", "arguments": json.dumps({"a": [0] * 60_000})}}
    body = {"messages": [*HELLO, {"role": "assistant", "tool_calls": [call]}]}
    parse_request(json.dumps(body).encode())
    with pytest.raises(ApiError, match="more than 100,000 values"):
        parse_request(json.dumps(body | {"other": [0] * 60_000}).encode())


def test_all_fields_count_before_a_prompt_is_tokenized(qwen):
    text = "x" * 500_000
    tool = {"function": {"name": "f", "description": text}}
    for fields in ({"messages": [HELLO[0] | {"name": text}]}, {"messages": HELLO, "tools": [tool]}):
        assert qwen.post(fields)[1]["error"]["message"].endswith(" characters.")


def test_any_damage_of_a_request_is_taken_or_refused():
    call = {"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}}
    answer = {"role": "assistant", "content": None, "tool_calls": [call], "annotations": []}
    fields = {"messages": [*HELLO, answer], "tools": TOOLS, "stop": ["a"], "top_p": 1, "n": 1}
    fields |= {"stream_options": {"include_usage": True}, "user": "me"}
    fields |= {"tool_choice": {"function": {"name": "forecast"}}, "top_k": 5}
    fields |= {"response_format": {"type": "json_schema", "json_schema": {"schema": {}}}}
    values = [None, True, -1, 1e400, "", "\ud800", "[1]", [], [[]], {}, {"type": []}]
    generator = random.Random(0)

    def damage(value):
        if generator.random() < 0.04:
            return generator.choice(values)
        if isinstance(value, dict):
            return {name: damage(item) for name, item in value.items()}
        return [*map(damage, value)] if isinstance(value, list) else value

    statuses = set()
    for body in (
        b"[" * 100_000,
        b"\xff",
        *(json.dumps(damage(fields)).encode() for _ in range(2000)),
    ):
        try:
            statuses.add(parse_request(body) and 200)
        except ApiError as error:
            statuses.add(error.status)
    assert statuses == {200, 400}


def test_other_machines_are_served_only_with_a_key(capsys, monkeypatch):
    monkeypatch.delenv("THINWIRE_API_KEY", raising=False)
    everywhere = SimpleNamespace(getsockname=lambda: ("0.0.0.0", 8000), close=lambda: None)
    monkeypatch.setattr(serve.sockets, "listening", lambda host, ports: everywhere)
    assert main(["serve", "run", "--host=0.0.0.0"]) == 2
    assert "needs a key" in capsys.readouterr().err


@contextlib.contextmanager
def real_server(folder, stages):
    prepare(folder, num_hidden_layers=stages + 1)
    forks.done(*FINETUNE, "--lora.modules-to-save=lm_head", cwd=folder)
    words = ["serve", "run", "--port=0", f"--nproc={stages}", f"--tokens={TOKENS}", "--api-key=any"]
    with forks.thinwire(*words, cwd=folder) as process:
        yield Endpoint(process, folder)
        assert "Traceback" not in process.err.read_text()


@pytest.mark.long
@pytest.mark.parametrize("stages", [1, 3])
def test_a_conversation_gets_the_answers_of_transformers_and_reuses_the_cache(tmp_path, stages):
    with real_server(tmp_path, stages) as server:
        assert [model.id for model in server.client.models.list()] == ["run", "base"]
        assert server.post({"messages": HELLO}, Authorization="Bearer other")[0] == 401
        for model in ("run", "base"):
            messages = []
            turns = expected_turns(tmp_path, QUESTIONS, is_base=model == "base")
            for question, (text, new) in zip(QUESTIONS, turns, strict=True):
                messages.append({"role": "user", "content": question})
                completion = server.create(messages, model)
                messages.append(completion.choices[0].message)
                usage = completion.usage
                assert messages[-1].content == text
                assert usage.prompt_tokens - usage.prompt_tokens_details.cached_tokens == new

        def sample(**fields):
            return server.collect(temperature=2, **fields).message.content

        assert sample(seed=1) == sample(seed=1) != sample(seed=2)
        assert sample() != sample()
        greedy = server.create().choices[0].message.content
        assert sample(top_p=1e-300) == sample(extra_body={"top_k": 1}) == greedy

        asking = {
            "Origin": "https://example.org",
            "Access-Control-Request-Headers": "authorization",
        }
        with contextlib.closing(server.send(b"", PATH, "OPTIONS", **asking)) as connection:
            response = connection.getresponse()
            assert response.status == 204
            assert response.headers["Access-Control-Allow-Headers"] == "authorization"


@pytest.mark.long
def test_the_last_stage_keeps_a_random_model_within_a_schema(tmp_path):
    todays.save("qwen3", tmp_path / "model", num_hidden_layers=2)
    city = {"enum": ["Oslo", "Köln"]}
    schema = {"type": "object", "properties": {"city": city}, "required": ["city"]}
    schema["additionalProperties"] = False
    shape = {"type": "json_schema", "json_schema": {"name": "a", "schema": schema}}
    tools = [{"type": "function", "function": FUNCTION | {"parameters": schema}}]
    fields = {"temperature": 1, "extra_body": {"chat_template_kwargs": {"enable_thinking": False}}}
    with forks.thinwire("serve", "model", "--port=0", "--nproc=2", cwd=tmp_path) as process:
        server = Endpoint(process, tmp_path)
        before = server.create(max_tokens=8).choices[0].message.content
        for _ in range(3):
            message = server.collect(response_format=shape, **fields).message
            jsonschema.validate(json.loads(message.content), schema)
            message = server.collect(tools=tools, tool_choice="required", **fields).message
            (call,) = message.tool_calls
            jsonschema.validate(json.loads(call.function.arguments), schema)
        assert server.create(max_tokens=8).choices[0].message.content == before


@pytest.mark.long
def test_the_model_is_loaded_again_after_a_rank_was_killed(tmp_path):
    with real_server(tmp_path, 1) as server:
        before = server.create().choices[0].message.content
        (rank,) = psutil.Process(server.process.pid).children()
        rank.kill()
        assert server.post({"messages": HELLO}, Authorization="Bearer any")[0] == 503
        wait_until(lambda: server.process.out.read_text().count("serving") == 2, server.process)
        assert server.create().choices[0].message.content == before
        server.process.send_signal(signal.SIGINT)
        assert server.process.wait(30) == 130


@pytest.mark.long
@pytest.mark.timeout(600)
def test_eight_clients_each_get_their_own_answer_and_memory_does_not_grow(tmp_path):
    questions = [f"{first} {second}" for first in QUESTIONS for second in "abcd"]
    key = {"Authorization": "Bearer any"}

    def request(number):
        generator = random.Random(number)
        question = generator.choice(questions)
        model = generator.choice(["run", "base"])
        messages = [{"role": "user", "content": question}]
        kind = generator.randrange(6)
        if kind == 0:
            body = {"messages": messages, "max_tokens": 200, "stream": generator.random() < 0.5}
            with contextlib.closing(server.send(body, **key)):
                time.sleep(generator.random() / 10)
        elif kind == 1:
            body = json.dumps({"messages": messages}).encode()
            assert server.post(body[: generator.randrange(len(body))], **key)[0] == 400
        elif kind == 2:
            assert server.collect(messages, model).message.content == expected[question, model]
        else:
            completion = server.create(messages, model)
            assert completion.choices[0].message.content == expected[question, model]

    def count_bytes():
        starter = psutil.Process(server.process.pid)
        return sum(process.memory_info().rss for process in (starter, *starter.children()))

    with real_server(tmp_path, 2) as server, ThreadPoolExecutor(8) as pool:
        expected = {
            (question, model): expected_turns(tmp_path, [question], is_base=model == "base")[0][0]
            for question in questions
            for model in ("run", "base")
        }
        [*pool.map(request, range(200))]
        before = count_bytes()
        [*pool.map(request, range(200, 700))]
        print(f"{before:,} bytes before, and {count_bytes():,} after")
        assert count_bytes() < before + 4e6
