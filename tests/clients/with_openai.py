"""OpenAI's own package."""

import openai
import pydantic

from tests.clients.errands import GREETING, MODEL, QUESTION, WISH, Trip, ask, forecast

completions = openai.OpenAI().chat.completions


class Forecast(pydantic.BaseModel):
    city: str
    days: int


def get_text():
    return completions.create(model=MODEL, messages=ask(GREETING)).choices[0].message.content


def use_tool():
    tools = [openai.pydantic_function_tool(Forecast, name="forecast")]
    messages = ask(QUESTION)
    message = completions.parse(model=MODEL, messages=messages, tools=tools).choices[0].message
    (call,) = message.tool_calls
    weather = forecast(**call.function.parsed_arguments.model_dump())
    messages += [message, {"role": "tool", "tool_call_id": call.id, "content": weather}]
    return completions.parse(model=MODEL, messages=messages, tools=tools).choices[0].message.content


def get_object():
    completion = completions.parse(model=MODEL, messages=ask(WISH), response_format=Trip)
    return completion.choices[0].message.parsed
