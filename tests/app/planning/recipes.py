"""The recipe of ``finetune`` for settings by name."""

from thinwire.app.config.given import Given
from thinwire.app.planning.resolve.preset import choose_recipe


def choose(settings, arrange="auto", nodes=1):
    """Return the recipe of a run on ``nodes`` machines, which are measured by default."""
    return choose_recipe(Given(settings, arrange=arrange), {}, nodes=nodes)
