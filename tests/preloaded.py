"""The imports that the server of ``tests/forks.py`` does once for all of its forks.

None of them may start a thread, since a command forks its workers only if it has no other thread.
"""

import gc

from thinwire.launch.processes import preload

MODULES = (
    "tests.distributed.worker",
    "tests.forks",
    "thinwire.commands.execute",
    "thinwire.commands.export",
    "thinwire.commands.finetune",
    "thinwire.launch.arranging_hub",
    "thinwire.launch.meeting",
    "thinwire.launch.rank",
    "thinwire.planning.preset",
    "pytest",
    "transformers.models.auto.modeling_auto",
    "transformers.models.auto.tokenization_auto",
    "transformers.models.llama.modeling_llama",
    "peft",
)

# The environment with another release of torch has no transformers.
preload(MODULES)
gc.freeze()
