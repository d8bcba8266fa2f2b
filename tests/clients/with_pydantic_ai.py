"""pydantic-ai, which asks for an object by requiring the call of a tool."""

from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel

from tests.clients.errands import GREETING, MODEL, QUESTION, WISH, Trip, forecast

model = OpenAIChatModel(MODEL)


def get_text():
    return Agent(model).run_sync(GREETING).output


def use_tool():
    return Agent(model, tools=[forecast]).run_sync(QUESTION).output


def get_object():
    return Agent(model, output_type=Trip).run_sync(WISH).output
