"""The questions, the tool and the type that all clients use."""

import enum
import os

import pydantic

URL = os.environ["OPENAI_BASE_URL"]
MODEL = os.environ["SERVED_MODEL"]
GREETING = "Say hello."
QUESTION = "What do I need in Köln?"
WISH = "Plan a trip."
#: The arguments of each call of the tool.
CALLS = []


def forecast(city: str, days: int) -> str:
    """Return the weather in a city.

    Args:
        city: Its name.
        days: The number of days from today.
    """
    CALLS.append({"city": city, "days": days})
    return "sleet"


class Vehicle(enum.StrEnum):
    TRAIN = "train"
    FERRY = "ferry"


class Leg(pydantic.BaseModel):
    vehicle: Vehicle
    is_booked: bool


class Trip(pydantic.BaseModel):
    title: str = pydantic.Field(max_length=40)
    outward: Leg
    back: Leg | None


def ask(text: str) -> list[dict]:
    """Return a chat with one message of the user."""
    return [{"role": "user", "content": text}]
