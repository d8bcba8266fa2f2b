"""Simon Willison's ``llm``, which streams by default."""

import llm
import yaml

from tests.clients.errands import GREETING, MODEL, QUESTION, URL, WISH, Trip, forecast

entry = {"model_id": "thinwire", "model_name": MODEL, "api_base": URL}
entry |= {"supports_tools": True, "supports_schema": True}
(llm.user_dir() / "extra-openai-models.yaml").write_text(yaml.safe_dump([entry]))
model = llm.get_model("thinwire")


def get_text():
    return model.prompt(GREETING).text()


def use_tool():
    return model.chain(QUESTION, tools=[forecast]).text()


def get_object():
    return Trip.model_validate_json(model.prompt(WISH, schema=Trip).text())
