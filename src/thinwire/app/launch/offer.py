"""The offer that the coordinator sends to a machine, and the job that a machine gives its workers.

Both are sent or stored as JSON, in the form of ``dataclasses.asdict``.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any

from thinwire.app.config import by_name
from thinwire.app.config.config import PLAIN_KERNELS, Config
from thinwire.app.config.requests import GenerateRequest, StoredRunRequest, from_json
from thinwire.network.interfaces import LOOPBACK


@dataclasses.dataclass(frozen=True)
class Source:
    """An input of a run, such as its model or a data set. All paths have slashes, also on Windows.

    Attributes:
        setting: The setting that names the input.
        text: The path, list, pattern or id that the setting gives.
        suffix: The ``:WEIGHT`` that follows the text in ``data.mix``.
        roots: The files and folders that the text stands for. Each maps the names of the files
            below it that the run reads to their size and digest. The name "." is the root itself.
        is_id: Whether the input is on the Hugging Face Hub.
        is_sent: Whether other machines may fetch it.
        relative: The text as seen from the working folder, since a resumed run has absolute paths.
        patterns: The parts of a list or a pattern that match a root, with ``~`` spelled out.
        entry: The number of this entry in a data path with splits or ids. Such a path has a source
            for each of its entries.
        split: The entry's ``/CONFIG#SPLIT``.
        sent_split: The split that replaces ``split`` behind a fetched copy.
        by_stage: Whether the input is a model whose weights are sent stage by stage, instead of
            its safetensors files.
        run: The id of the run, if the input is the samples that it trains on.
    """

    setting: str
    text: str
    suffix: str
    roots: dict[str, dict[str, list[Any]]]
    is_id: bool
    is_sent: bool
    relative: str
    patterns: list[str]
    entry: int | None = None
    split: str = ""
    sent_split: str = ""
    by_stage: bool = False
    run: str = ""

    def can_send(self, name: str) -> bool:
        """Return whether others may fetch one of its files as it is."""
        return self.is_sent and not (self.by_stage and ".safetensors" in name)


@dataclasses.dataclass(frozen=True)
class RunOffer:
    """The run that a machine joins under ``thinwire start``.

    Attributes:
        settings: The run's settings by name.
        sources: Its input files.
        request: The result of ``requests.as_json``, which is None for training.
        script: A file and its arguments, to run instead of a job of thinwire.
        run: The run's id, or None if the job has no run folder.
        branch: The ``RunInfo.branch`` that tells a copy of a run from its original.
        folder: The name of the run folder.
        resumed: Whether the run has begun under an earlier command.
        again: The command that resumes the run.
        revision: The commit of a model from the hub.
        has_own_head: Whether the checkpoint unties the model's head; None if it is not pretrained.
    """

    settings: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    sources: Sequence[Source] = ()
    request: Mapping[str, Any] | None = None
    script: Sequence[str] = ()
    run: str | None = None
    branch: str = ""
    folder: str = ""
    resumed: bool = False
    again: str = "the same line"
    revision: str | None = None
    has_own_head: bool | None = None

    @functools.cached_property
    def config(self) -> Config:
        """The configuration that ``settings`` describe."""
        return by_name.build(self.settings)

    @functools.cached_property
    def is_stored_job(self) -> bool:
        """Whether the job only reads a trained run, as ``eval``, ``generate`` and ``chat`` do."""
        return isinstance(from_json(self.request), StoredRunRequest)

    @functools.cached_property
    def is_generation(self) -> bool:
        """Whether the job is that of ``generate`` or ``chat``."""
        return isinstance(from_json(self.request), GenerateRequest)

    @functools.cached_property
    def is_server(self) -> bool:
        """Whether the job is that of ``serve``, which begins again after any failure."""
        request = from_json(self.request)
        return isinstance(request, GenerateRequest) and request.serves

    @property
    def is_recoverable(self) -> bool:
        """Whether the job is training in which all machines return to one checkpoint together."""
        return self.run is not None and not self.is_stored_job and not self.config.parallel.elastic

    @property
    def can_pause(self) -> bool:
        """Whether the job waits out a fault, instead of ending."""
        return self.is_recoverable and self.config.pipeline.pause_limit > 0


@dataclasses.dataclass(frozen=True)
class Contact:
    """How a rank reaches the coordinator and the other ranks.

    Attributes:
        address: The host and port of the coordinator.
        relay: The host and port at which ranks meet that can't reach each other.
        key: The run's key.
        host: The IP address at which the other ranks reach this one.
        source: The IP address to dial from, or "" for any.
        attempt: The number under which the coordinator has started this rank.
        follows: Whether other replicas have the model.
    """

    address: Sequence[Any]
    relay: Sequence[Any]
    key: str
    host: str
    source: str
    attempt: int
    follows: bool


@dataclasses.dataclass(frozen=True)
class WorkerJob:
    """The work of one machine's workers.

    Attributes:
        settings: The run's settings by name, with this machine's own.
        first_rank: The rank of the machine's first worker.
        request: As in ``RunOffer``.
        folder: The run folder, if this machine knows it.
        resumed: Whether the run has begun in that folder.
        scratch: The command's temporary folder, in which the data may have been read already.
        contact: How to reach the coordinator, if there is one.
        address: Without one, the IP address at which the ranks listen.
        store: Under ``--address``, the host and port of the store in which all ranks meet.
        offer: Under ``thinwire start``, the offer without its settings and files.
        interruption: Why the workers are started again, if a loss or a failure has caused that.
        usual_settings: The values that settings had before they were lowered for lack of memory.
        defers_stop: Whether the starting process reports a stop, since that may be only a pause.
        opens: Whether this machine's screen has yet to describe the run.
    """

    settings: Mapping[str, Any]
    first_rank: int = 0
    request: Mapping[str, Any] | None = None
    folder: str | None = None
    resumed: bool = False
    scratch: str | None = None
    contact: Contact | None = None
    address: str = LOOPBACK
    store: Sequence[Any] = ()
    offer: RunOffer | None = None
    interruption: str = ""
    usual_settings: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    defers_stop: bool = False
    opens: bool = True

    def without_kernels(self) -> WorkerJob:
        """Return this job with ``--kernels plain``, which the run does not store."""
        settings = {**self.settings, "kernels": PLAIN_KERNELS}
        usual = {**self.usual_settings, "kernels": self.config.kernels}
        return dataclasses.replace(self, settings=settings, usual_settings=usual)

    @functools.cached_property
    def config(self) -> Config:
        """The configuration that ``settings`` describe."""
        return by_name.build(self.settings)
