"""LiteLLM, which aider and many others use."""

import json

import litellm
import pydantic

from tests.clients.errands import GREETING, MODEL, QUESTION, WISH, Trip, ask, forecast


def complete(messages, **options):
    return litellm.completion(f"openai/{MODEL}", messages, **options).choices[0].message


def get_text():
    return complete(ask(GREETING)).content


def use_tool():
    function = {"name": "forecast", "parameters": pydantic.TypeAdapter(forecast).json_schema()}
    tools = [{"type": "function", "function": function}]
    messages = ask(QUESTION)
    message = complete(messages, tools=tools)
    (call,) = message.tool_calls
    weather = forecast(**json.loads(call.function.arguments))
    messages += [message, {"role": "tool", "tool_call_id": call.id, "content": weather}]
    return complete(messages, tools=tools).content


def get_object():
    return Trip.model_validate_json(complete(ask(WISH), response_format=Trip).content)


def exceed_context():
    """Return the name of the error for a prompt that is too long."""
    try:
        return complete(ask(GREETING * 2000)).content
    except litellm.BadRequestError as error:
        return type(error).__name__
