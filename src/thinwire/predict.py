"""The building blocks of prediction, for schemes and sources of your own."""

from thinwire.schemes.prediction import (
    Context,
    Expectations,
    Fit,
    FrozenExpectations,
    Map,
    Prediction,
    RowGroup,
    Source,
    SourceSet,
    Table,
    Tables,
    as_vectors,
    form_of,
    on_grid,
    register_source,
    sources,
    tables_of,
)

__all__ = [
    "By",
    "Context",
    "Expectations",
    "Fit",
    "FrozenExpectations",
    "Guess",
    "Map",
    "Part",
    "Prediction",
    "RowGroup",
    "Source",
    "SourceSet",
    "Still",
    "Table",
    "Tables",
    "as_vectors",
    "form_of",
    "on_grid",
    "register_source",
    "sources",
    "tables_of",
]

# The manual shows each of these classes under both names.
By = SourceSet
Guess = Prediction
Part = RowGroup
Still = FrozenExpectations
