"""The processes in which a command has been started: this one alone, or all ranks of torchrun.

Each of torchrun's ranks runs the whole command, so they have to agree on what it decides.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from thinwire.app.config import spelling
from thinwire.app.config.choices import Recipe
from thinwire.app.config.config import Config, ConfigError, PipelineConfig
from thinwire.app.config.given import Given
from thinwire.app.config.requests import Request
from thinwire.app.launch.comparing import Line, check_same_line, describe_line
from thinwire.app.launch.messages import print_exit_reason
from thinwire.app.runs.run_info import RunInfo
from thinwire.utils.console.screen import show_torch_loading
from thinwire.utils.console.words import one_line
from thinwire.utils.errors import LinkError

if TYPE_CHECKING:
    from thinwire.app.launch.rendezvous import Rendezvous


@dataclasses.dataclass(frozen=True)
class _ResumedRun:
    """The run that rank 0 resumes, with the text of its ``settings`` if it has no checkpoint."""

    folder: str | None = None
    run: str = ""
    settings: str = ""


T = TypeVar("T", Recipe, Line, _ResumedRun)


def find_peers() -> Peers:
    """Return the processes that run this command."""
    is_torchrun = all(name in os.environ for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK"))
    return TorchrunPeers() if is_torchrun else Peers()


class Peers:
    """This process alone, which has yet to start the ranks.

    Attributes:
        world_size: The number of ranks, if they have been started already.
        is_first: Whether this process speaks for all.
    """

    world_size: int | None = None
    is_first = True

    def agree_on_run(
        self, folder: Path | None, given: Given, open_folder: Callable[[Path], None]
    ) -> Path | None:
        """Return the folder of the run to resume, or None for a new run (collective).

        Args:
            folder: The value of ``--resume``. Without one, ranks resume a run that the same command
                has begun before torchrun restarted them.
            given: The command's settings.
            open_folder: Is called with the folder on each machine, on the first one before others.

        Raises:
            ConfigError: A process can't use its folder, or has made another mistake.
        """
        if folder is not None:
            open_folder(folder)
        return folder

    def share_recipe(self, config: Config, choose: Callable[[], Recipe]) -> Recipe:
        """Return the recipe that the first process chooses for a new run (collective)."""
        return choose()


class TorchrunPeers(Peers):
    """The ranks that torchrun has started, or has started again after a failure."""

    def __init__(self) -> None:
        self.world_size = int(os.environ["WORLD_SIZE"])
        self.is_first = os.environ["RANK"] == "0"
        # A job may run several commands one after the other.
        self._key = f"run/{hashlib.sha256(repr(sys.argv).encode()).hexdigest()}"

    @property
    def rendezvous(self) -> Rendezvous:
        """The connection to the other ranks, which is opened at its first use."""
        from thinwire.app.launch.rendezvous import open_rendezvous  # which imports torch

        return open_rendezvous()

    def agree_on_run(
        self, folder: Path | None, given: Given, open_folder: Callable[[Path], None]
    ) -> Path | None:
        to_stderr = bool(given.get("json"))
        with show_torch_loading(to_stderr) if self.is_first else contextlib.nullcontext():
            from thinwire.app.runs import run_folder

        with _exit_if_unconnected():
            ranks = self.rendezvous
            is_restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
            if is_restart and ranks.job_store.check([f"complete/{self._key}"]):
                sys.exit(0)  # This rank has failed after the others had finished for good.
            ranks.meet(given.get("pipeline.first_deadline", PipelineConfig.first_deadline))
            shared = self._share(_ResumedRun, lambda: self._open_run(folder, open_folder))
            if shared.folder is None:
                if folder is not None:
                    raise ConfigError(
                        "rank 0 begins a new run; give --resume on all machines, or on none"
                    )
                return None
            folder = folder or Path(shared.folder)
            if ranks.rank and os.environ["LOCAL_RANK"] == "0":
                if shared.settings:  # The job may have been killed before it had a folder here.
                    run_folder.add_local_folder(folder, shared.run, shared.settings)
                open_folder(folder)
            ranks.gather("prepared")
        return folder

    def _open_run(self, folder: Path | None, open_folder: Callable[[Path], None]) -> _ResumedRun:
        """Do rank 0's part of ``agree_on_run``."""
        folder = folder or self._find_begun_run()
        if folder is None:
            return _ResumedRun()
        open_folder(folder)
        info = RunInfo.read_if_any(folder)
        settings = ""
        if info.run and not info.committed:
            with contextlib.suppress(OSError, ValueError):  # Resuming says what is wrong.
                settings = spelling.read_text(folder / spelling.CONFIG_FILE)
        return _ResumedRun(str(folder), info.run, settings)

    def _find_begun_run(self) -> Path | None:
        """Return the run that this command has begun in an earlier start, unless it left none."""
        store = self.rendezvous.job_store
        if not store.check([self._key]):
            return None
        folder = Path(json.loads(store.get(self._key)))
        return folder if RunInfo.read_if_any(folder).run else None

    def record_begun(self, folder: Path) -> None:
        """Let the ranks resume this new run if torchrun starts them again."""
        self.rendezvous.job_store.set(self._key, json.dumps(str(folder)))

    def record_complete(self) -> None:
        """Let a rank end at once if torchrun starts it again."""
        self.rendezvous.job_store.set(f"complete/{self._key}", "")

    def share_recipe(self, config: Config, choose: Callable[[], Recipe]) -> Recipe:
        from thinwire.app.runs import run_folder

        with _exit_if_unconnected():
            self.compare_lines("given", config, None)  # The recipe would hide some differences.
            if self.is_first and config.out is not None:
                run_folder.clear_abandoned_start(Path(config.out))
            recipe = self._share(Recipe, choose)
        # Each machine may name its own device.
        others = {name: config.given.get(name, value) for name, value in recipe.others.items()}
        return dataclasses.replace(recipe, others=others)

    def compare_lines(self, name: str, config: Config, request: Request) -> None:
        """Raise ConfigError on all ranks if any has other settings than rank 0 (collective)."""
        own = json.dumps(dataclasses.asdict(describe_line(config, request)))
        lines = [_parse_record(Line, json.loads(x)) for x in self.rendezvous.gather(name, own)]
        for rank, line in enumerate(lines):
            first = lines[0]
            if line.host == first.host:
                first = dataclasses.replace(first, host="rank 0")
                line = dataclasses.replace(line, host=f"rank {rank}")
            check_same_line(first, line)

    def _share(self, kind: type[T], decide: Callable[[], T]) -> T:
        """Return the record that rank 0 decides."""
        value = self.rendezvous.share(kind.__name__, lambda: dataclasses.asdict(decide()))
        return _parse_record(kind, value)


def _parse_record(kind: type[T], value: Any) -> T:
    try:
        return msgspec.convert(value, kind)
    except ValueError:
        raise LinkError("a rank has another release of thinwire; install the same on all") from None


@contextlib.contextmanager
def _exit_if_unconnected() -> Iterator[None]:
    """End this process with one line if torch's store or another rank can't be reached."""
    from torch.distributed import DistError

    try:
        yield
    except ConfigError:
        raise
    except (LinkError, DistError, ValueError) as error:  # The last is a missing variable.
        print_exit_reason(f"error: rank {os.environ['RANK']}: {one_line(error)}")
        sys.exit(1)
