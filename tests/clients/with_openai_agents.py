"""OpenAI's Agents SDK, whose tools are strict."""

import agents

from tests.clients.errands import GREETING, MODEL, QUESTION, WISH, Trip, forecast

agents.set_default_openai_api("chat_completions")
agents.set_tracing_disabled(True)


def run_agent(text, **options):
    agent = agents.Agent(name="Guide", instructions="Be brief.", model=MODEL, **options)
    return agents.Runner.run_sync(agent, text).final_output


def get_text():
    return run_agent(GREETING)


def use_tool():
    return run_agent(QUESTION, tools=[agents.function_tool(forecast)])


def get_object():
    return run_agent(WISH, output_type=Trip)
