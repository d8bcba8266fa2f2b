"""``thinwire serve``: answer programs with the model of a run. It is ``chat`` behind HTTP."""

from __future__ import annotations

import dataclasses
import functools
import ipaddress
import json
import os
import secrets
import socket
import threading
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from thinwire.app.cli import generate
from thinwire.app.config import plugins
from thinwire.app.config.config import ConfigError
from thinwire.app.config.requests import GenerateRequest
from thinwire.app.launch import launcher
from thinwire.app.launch.job import Job
from thinwire.app.launch.pause import Backoff
from thinwire.network import interfaces
from thinwire.network.tls import sockets
from thinwire.network.tls.key import is_weak
from thinwire.utils.console.parser import within
from thinwire.utils.console.screen import notify
from thinwire.utils.console.streams import lasting
from thinwire.utils.console.words import listed

if TYPE_CHECKING:
    from thinwire.app.generate.serving.engine import Engine

_API_KEY = "THINWIRE_API_KEY"
_PORT = 8000
_DESCRIPTION = (
    "Answer programs with the model of a run, on this machine or on several. The server has "
    "OpenAI's /v1/models and /v1/chat/completions, and answers one request at a time. --system, "
    "--tokens and the options for sampling are the defaults of a request."
)
_EXAMPLES = f"""examples:
  thinwire serve runs/one               at http://127.0.0.1:{_PORT}/v1
  thinwire serve runs/one --nodes 2     with the model split over two machines
  {_API_KEY}=… thinwire serve runs/one --host 0.0.0.0
"""
_DEFAULTS = GenerateRequest("", tokens=4096, chat=True, converses=True, serves=True)
_FIRST_RETRY_S = 1.0
_LAST_RETRY_S = 60.0


@dataclasses.dataclass(frozen=True)
class _Endpoint:
    """Where the server listens, which key it wants, and whether it says so in JSON."""

    listener: socket.socket
    api_key: str
    is_json: bool

    @property
    def url(self) -> str:
        host, port, *_ = self.listener.getsockname()
        if host in ("0.0.0.0", "::"):
            host = interfaces.outward()
        return f"http://[{host}]:{port}/v1" if ":" in host else f"http://{host}:{port}/v1"


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire serve`` with these arguments, and return its exit code.

    Keys:
        url: The base URL of the server.
        models: The names under which clients can ask for a model.
        context: The most tokens that a conversation may have.
    """
    parser = generate.build_parser("serve", _DESCRIPTION, _EXAMPLES, _DEFAULTS)
    add = parser.add_argument
    add("--host", help="the address to answer at; any but loopback needs a key (default 127.0.0.1)")
    add("--port", type=within(0, 65535), help=f"default {_PORT}, or any if that is taken")
    add("--api-key", metavar="KEY", help=f"the key that requests need (default: {_API_KEY})")
    options = vars(parser.read(arguments))
    host = options.pop("host", "127.0.0.1")
    api_key = options.pop("api_key", os.environ.get(_API_KEY, "")).strip()
    if not (api_key.isascii() and api_key.isprintable()):
        raise ConfigError("the API key must be ASCII, since it is sent in a header")
    with _open_listener(host, options.pop("port", None), api_key) as listener:
        endpoint = _Endpoint(listener, api_key, options.pop("json", False))
        with generate.open_job(options, _DEFAULTS, ["serve", *arguments]) as job:
            return _serve(endpoint, job)


def _open_listener(host: str, port: int | None, api_key: str) -> socket.socket:
    try:
        listener = sockets.listening(host, [_PORT, 0] if port is None else [port])
    except (OSError, TypeError) as error:  # The latter is for a name that can't be encoded.
        reason = sockets.reason(error) if isinstance(error, OSError) else "that is no address"
        raise ConfigError(f"can't listen at {host} port {port or _PORT}: {reason}") from None
    if ipaddress.ip_address(listener.getsockname()[0]).is_loopback:
        return listener
    if not api_key:
        listener.close()
        raise ConfigError(
            f"other machines can reach --host {host}, so it needs a key; type "
            f"{_API_KEY}={secrets.token_hex(16)} before the command"
        )
    if is_weak(api_key):
        notify("note: the API key is easy to guess; use 16 or more random characters")
    return listener


@lasting()
def _serve(endpoint: _Endpoint, job: Job) -> int:
    """Answer requests while the ranks run, and start these again whenever they have failed."""
    engine, thread = _open_server(endpoint, job)
    job = dataclasses.replace(job, on_started=functools.cache(thread.start))  # only the first time
    retries = Backoff(_FIRST_RETRY_S, _LAST_RETRY_S)
    while True:
        loads = engine.loads
        try:
            code = launcher.launch(job)
        except ConfigError as error:
            if not loads:
                raise
            notify(f"error: {error}")
            code = 2
        # A server that has never worked has a fault that does not pass, and a signal is meant.
        if not engine.loads or code not in (1, 2):
            return code
        if engine.loads > loads:
            retries = Backoff(_FIRST_RETRY_S, _LAST_RETRY_S)
        notify("the server begins again, and answers 503 until the model is loaded")
        retries.postpone(now=0.0)
        time.sleep(retries.due_at)


def _open_server(endpoint: _Endpoint, job: Job) -> tuple[Engine, threading.Thread]:
    from thinwire.app.generate.conversation import choose_system_prompt
    from thinwire.app.generate.generate import choose_sampling, prepare_generation
    from thinwire.app.generate.serving.engine import Engine
    from thinwire.app.generate.serving.model import ServedModel
    from thinwire.app.generate.serving.server import Server
    from thinwire.app.tasks.pretrained.generation import get_asker

    def announce() -> None:
        names = server.model_names
        if not endpoint.is_json:
            line = f"serving {listed(names)} at {endpoint.url}  (Ctrl-C ends it)"
            print(line, flush=True)
        elif engine.loads == 1:
            document = {"url": endpoint.url, "models": names, "context": engine.context}
            print(json.dumps(document), flush=True)

    request = job.request
    assert isinstance(request, GenerateRequest)
    assert job.folder is not None
    # One prompt at a time needs none of its threads, which would keep this process from forking.
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    plugins.load_all(job.config.plugin, quiet=True)
    generation = prepare_generation(job.config, job.folder, request)
    asker = get_asker(generation)
    asker.system = choose_system_prompt(request, generation)
    sampling = choose_sampling(generation, request)
    served = ServedModel(job.folder.resolve().name, asker, sampling, request.tokens)
    engine = Engine(job.last.find_lost_machine, announce)
    server = Server(served, engine, endpoint.api_key)
    return engine, server.open(endpoint.listener)
