"""Calls a function of a client, and prints the outcome as JSON.

python -m tests.clients with_openai get_text
"""

import importlib
import sys

import pydantic_core

from tests.clients import errands

program, function = sys.argv[1:]
result = getattr(importlib.import_module(f"tests.clients.{program}"), function)()
outcome = {"result": result, "type": type(result).__name__, "calls": errands.CALLS}
print(pydantic_core.to_json(outcome).decode())
