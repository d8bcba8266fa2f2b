"""Generates text with the stages of a model on several ranks."""

from thinwire.models.generate.generator import StageMemoryError as StageMemoryError
from thinwire.models.generate.generator import TextGenerator as TextGenerator
from thinwire.models.generate.generator import Token as Token
