"""The settings that a line of ``thinwire train`` gives, without opening or launching anything."""

from thinwire.app.cli.train import parse_request
from thinwire.app.config.choices import compose
from thinwire.app.planning.resolve.resuming import load_to_resume
from thinwire.utils.console.screen import notify


def parse_train_args(arguments):
    """Return the settings, and the folder of the run to resume."""
    request = parse_request(arguments)
    if request.resume is None:
        return compose(request.given), None
    world_size = request.machines.peers.world_size
    return load_to_resume(request.resume, request.given, world_size, notify), request.resume


def read_arguments(arguments):
    return parse_train_args(arguments)[0]
