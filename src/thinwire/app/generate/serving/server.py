"""The HTTP server: ``/v1/models`` and ``/v1/chat/completions``, as OpenAI has them."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import secrets
import socket
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any

from aiohttp import http, web

from thinwire.app.generate.serving.answer import Answer
from thinwire.app.generate.serving.engine import Engine
from thinwire.app.generate.serving.model import ServedModel
from thinwire.app.generate.serving.request import ApiError, parse_request
from thinwire.network.tls import sockets
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import counted, describe_error, printable

_MAX_BODY = 4 << 20  # bytes
_CLIENT_S = 30.0  # for a client to send its body, or to take the next piece of a stream
_KEEP_ALIVE_S = 2.0  # of silence in a stream, after which it gets a comment
_RETRY_S = 5
_BASE = "base"
#: Containers reach their host by the latter names, which no web page can own.
_LOCAL_NAMES = ("localhost", "host.docker.internal", "host.containers.internal")
_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Server:
    """Answers the connections of a listening socket, in a thread of its own.

    ``api_key`` is the key that requests need, or "" on loopback without one.
    """

    def __init__(self, served: ServedModel, engine: Engine, api_key: str) -> None:
        self._served = served
        self._engine = engine
        self._api_key = api_key
        self._created = int(time.time())

    @property
    def model_names(self) -> list[str]:
        """The ids of the tuned model and, if it is loaded, of its base."""
        name = self._served.name
        base = f"{_BASE}-model" if name == _BASE else _BASE
        return [name, base] if self._engine.has_base else [name]

    def open(self, listener: socket.socket) -> threading.Thread:
        """Listen, and return the thread that answers once it is started, until the process ends."""
        loop = sockets.new_loop()
        loop.run_until_complete(self._open(listener))
        return threading.Thread(target=loop.run_forever, name="thinwire-server", daemon=True)

    async def _open(self, listener: socket.socket) -> None:
        await self._engine.listen()
        application = web.Application(middlewares=[self._guard], client_max_size=_MAX_BODY)
        application.router.add_get("/v1/models", self._list_models)
        application.router.add_get("/v1/models/{name:.+}", self._show_model)
        application.router.add_post("/v1/chat/completions", self._complete)
        if self._api_key:
            application.on_response_prepare.append(_allow_web_pages)
        # The library would log a traceback for each client that speaks no HTTP.
        logging.getLogger("aiohttp.server").disabled = True
        runner = web.AppRunner(
            application, access_log=None, handler_cancellation=True, auto_decompress=False
        )
        await runner.setup()
        await web.SockSite(runner, listener).start()

    @web.middleware
    async def _guard(self, request: web.Request, handler: _Handler) -> web.StreamResponse:
        """Check who asks, and give every error OpenAI's form."""
        if self._api_key and request.method == "OPTIONS":  # A browser asks so without the key.
            return web.Response(status=204)
        try:
            self._check_caller(request)
            return await handler(request)
        except ApiError as refusal:
            error = refusal
        except web.HTTPException as refusal:  # of the router
            message = "This server has GET /v1/models and POST /v1/chat/completions."
            error = ApiError(refusal.status, message, code="unknown_url")
        except Exception as fault:  # noqa: BLE001  The next request may work.
            error = ApiError(500, f"The server has failed: {describe_error(fault)}.")
        if error.status != 503:  # Clients repeat these, and the screen has the cause.
            notify(printable(f"refused with {error.status}: {error}"))
        headers = {"Retry-After": str(_RETRY_S)} if error.status in (429, 503) else None
        return web.json_response(error.to_json(), status=error.status, headers=headers)

    def _check_caller(self, request: web.Request) -> None:
        api_key = self._api_key
        if api_key:
            scheme, _, given = request.headers.get("Authorization", "").partition(" ")
            typed = given.strip().encode(errors="replace")
            if scheme.lower() != "bearer" or not secrets.compare_digest(typed, api_key.encode()):
                raise ApiError(401, "The API key is missing or wrong.", code="invalid_api_key")
            return
        # Browsers name a page's origin. A page may also point its own host name at this machine.
        host = request.host.lower()
        name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
        if "Origin" in request.headers or not (name in _LOCAL_NAMES or sockets.is_loopback(name)):
            message = "Without an API key, this server answers no web page, and only at localhost."
            raise ApiError(403, message, code="foreign_origin")

    def _describe_model(self, name: str) -> dict[str, Any]:
        model = {"id": name, "object": "model", "created": self._created, "owned_by": "thinwire"}
        return model | {"max_model_len": self._engine.context}

    def _find_model(self, name: str | None) -> str:
        self._engine.check_available()
        names = self.model_names
        if name and name not in names:
            message = f"There is no model '{name[:80]}'; this server has {' and '.join(names)}."
            raise ApiError(404, message, "model", "model_not_found")
        return name or names[0]

    async def _list_models(self, request: web.Request) -> web.Response:
        self._engine.check_available()
        models = [*map(self._describe_model, self.model_names)]
        return web.json_response({"object": "list", "data": models})

    async def _show_model(self, request: web.Request) -> web.Response:
        return web.json_response(self._describe_model(self._find_model(request.match_info["name"])))

    async def _complete(self, request: web.Request) -> web.StreamResponse:
        chat = parse_request(await _read_body(request))
        name = self._find_model(chat.model)
        answer = self._served.begin_answer(chat, name, self._engine.context)
        async with contextlib.aclosing(self._generate(answer)) as deltas:
            if answer.request.stream:
                return await _stream(request, answer, deltas)
            async for _ in deltas:
                pass
        return web.json_response(answer.format_completion())

    async def _generate(self, answer: Answer) -> AsyncGenerator[dict[str, Any], None]:
        """Yield what each token adds to an answer. Closing this stops the ranks."""
        first_at = 0.0
        try:
            async with contextlib.aclosing(self._engine.generate(answer.order)) as tokens:
                async for token, answer.cached_tokens in tokens:
                    first_at = first_at or time.monotonic()
                    yield answer.add_token(token)
                    if answer.finish_reason:
                        return
        except asyncio.CancelledError:
            if not answer.tokens:
                prompt = counted(len(answer.order.prompt), "token")
                notify(printable(f"{answer.name}: a prompt of {prompt}; its client has hung up"))
            raise
        finally:
            if answer.tokens:
                notify(printable(_format_outcome(answer, time.monotonic() - first_at)))


async def _allow_web_pages(request: web.Request, response: web.StreamResponse) -> None:
    """Let any page read the answers. It gets none without the key, which no browser adds."""
    response.headers["Access-Control-Allow-Origin"] = "*"
    if request.method == "OPTIONS":
        asked = request.headers.get("Access-Control-Request-Headers", "Authorization, Content-Type")
        response.headers["Access-Control-Allow-Headers"] = asked
        response.headers["Access-Control-Allow-Methods"] = "GET, POST"


async def _read_body(request: web.Request) -> bytes:
    if request.content_type != "application/json":  # A form of any web page could send the others.
        raise ApiError(400, "The header Content-Type must be application/json.")
    if request.headers.get("Content-Encoding", "identity") != "identity":
        raise ApiError(400, "The body must not be compressed; leave Content-Encoding out.")
    too_large = ApiError(413, f"The body has more than {_MAX_BODY >> 20} MiB.")
    if (request.content_length or 0) > _MAX_BODY:
        raise too_large
    try:
        return await asyncio.wait_for(request.read(), _CLIENT_S)
    except web.HTTPRequestEntityTooLarge:
        raise too_large from None
    except TimeoutError:
        raise ApiError(408, f"The body has not arrived within {_CLIENT_S:g} s.") from None
    except (web.RequestPayloadError, http.HttpProcessingError):
        raise ApiError(400, "The body can't be decoded.") from None


async def _stream(
    request: web.Request, answer: Answer, deltas: AsyncGenerator[dict[str, Any], None]
) -> web.StreamResponse:
    """Send an answer as server-sent events. Until the first byte, an error has its own status."""
    headers = {"Content-Type": "text/event-stream", "Cache-Control": "no-cache"}
    response = web.StreamResponse(headers=headers)
    writing = asyncio.Lock()
    written_at = time.monotonic()

    async def write(text: str) -> None:
        nonlocal written_at
        # The others in the queue wait for this client.
        async with writing, asyncio.timeout(_CLIENT_S):
            await response.prepare(request)
            await response.write(text.encode())
        written_at = time.monotonic()

    async def send(*events: str) -> None:
        await write("".join(f"data: {event}\n\n" for event in events))

    async def keep_alive() -> None:
        """Keep clients and proxies from giving up in the queue, a long prompt or a tool's call."""
        with contextlib.suppress(OSError):
            while True:
                await asyncio.sleep(written_at + _KEEP_ALIVE_S - time.monotonic())
                if time.monotonic() >= written_at + _KEEP_ALIVE_S:
                    await write(": keep-alive\n\n")

    keeping_alive = asyncio.create_task(keep_alive())
    try:
        async for delta in deltas:
            chunks = answer.format_chunks(delta)
            if chunks:
                await send(*map(json.dumps, chunks))
        await send("[DONE]")
    except ApiError as error:
        if not response.prepared:
            raise
        with contextlib.suppress(OSError):
            await send(json.dumps(error.to_json()))
    except OSError:  # The client has hung up, or reads nothing.
        pass
    finally:
        keeping_alive.cancel()
    return response


def _format_outcome(answer: Answer, seconds: float) -> str:
    prompt = f"{counted(len(answer.order.prompt), 'token')} ({answer.cached_tokens:,} cached)"
    line = f"{answer.name}: a prompt of {prompt}, and an answer of {len(answer.tokens):,}"
    if len(answer.tokens) > 1 and seconds:
        line += f" at {(len(answer.tokens) - 1) / seconds:,.1f} a second"
    return f"{line}; {answer.finish_reason or 'broken off'}"
