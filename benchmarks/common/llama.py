"""Ask a GGUF file in llama.cpp, whose ``llama-server`` has to be on PATH."""

from __future__ import annotations

import contextlib
import subprocess
import time
from pathlib import Path
from typing import Any

import httpx

MAX_TOKENS = 32


def ask_llama(prompts: list[Any], port: int, *options: str | Path) -> list[str]:
    """Return the greedy answer to each list of messages, of llama-server with these options."""
    command = ["llama-server", "--host", "127.0.0.1", "--port", str(port), "-t", "1", "-c", "512"]
    client = httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=120, trust_env=False)
    with client, subprocess.Popen([*command, *options], stderr=subprocess.DEVNULL) as server:
        try:
            while not _is_ready(client):
                if server.poll() is not None:
                    raise RuntimeError(f"llama-server has ended with {server.returncode}")
                time.sleep(0.2)
            return [_ask(client, messages) for messages in prompts]
        finally:
            server.terminate()


def _is_ready(client: httpx.Client) -> bool:
    with contextlib.suppress(httpx.ConnectError):
        return client.get("/health").is_success
    return False


def _ask(client: httpx.Client, messages: list[Any]) -> str:
    request = {"messages": messages, "temperature": 0, "max_tokens": MAX_TOKENS}
    reply = client.post("/v1/chat/completions", json=request).raise_for_status().json()
    return str(reply["choices"][0]["message"]["content"]).strip()
