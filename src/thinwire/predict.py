"""``thinwire.schemes.prediction`` by the name that sources outside this package import."""

from thinwire.schemes.prediction import *  # noqa: F403
from thinwire.schemes.prediction import __all__ as _names

# The names that these classes were first released under.
By, Guess, Part, Still = SourceSet, Prediction, RowGroup, FrozenExpectations  # noqa: F405
__all__ = [*_names, "By", "Guess", "Part", "Still"]  # noqa: PLE0604
