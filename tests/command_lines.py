"""Parse the commands that use a stored run, without launching them."""

from pathlib import Path

from thinwire.app.cli import eval as eval_command
from thinwire.app.cli import generate
from thinwire.app.runs import inference_settings


def parse_eval_args(arguments):
    """Return the settings, the run's folder and the request of ``thinwire eval``."""
    values, folder, request = eval_command._build_request(eval_command._parse_options(arguments))
    return inference_settings.load_to_evaluate(folder, values), folder, request


def parse_generate_args(arguments):
    """Return the settings, the run's folder and the request of ``thinwire generate``."""
    options = generate._parse_options(arguments)
    values, request = generate._build_request(options, generate._DEFAULTS)
    folder = Path(options["run"])
    return generate._load_config(folder, values, request), folder, request
