"""``[checkpoint]``: when checkpoints are saved, and where they are copied to."""

from __future__ import annotations

from dataclasses import dataclass

from thinwire.app.config.field import POSITIVE, PathKind, setting

STEPS_AT_RISK = 100  # between checkpoints, where several machines train


@dataclass(frozen=True)
class CheckpointConfig:
    every: int | None = setting(
        None,
        "The number of steps between checkpoints, beside those by checkpoint.minutes. Default: "
        "100 on several machines",
    )
    dir: str | None = setting(
        None,
        "The folder for the checkpoint shards of this machine's ranks. Default: the run folder",
        per_machine=True,
        path=PathKind.OUTPUT,
    )
    copy: bool = setting(
        True,
        "With --nodes, copy the checkpoint shards of the other machines to the starting machine",
    )
    copy_references: str = setting(
        "auto",
        "Whether checkpoint copies include cached activations. With auto they do if that takes "
        "under a minute; with always, even the copy at the end of a run is a whole checkpoint",
        ("auto", "always", "never"),
    )
    minutes: float | None = setting(
        10.0,
        "The time after which a checkpoint is saved, if none has been; none saves only by steps",
        bounds=POSITIVE,
    )
    copy_adapter: bool = setting(
        True,
        "With --nodes, send the whole adapter to one other machine now and then, as a backup; "
        "without an adapter, the trained weights if they have up to 1 GB. It needs checkpoint.copy",
    )
    keep_references: bool | None = setting(
        None,
        "Whether a complete run keeps its cached activations, for training longer. Default: only "
        "if checkpoint.every is given, or checkpoint.copy_references is always",
    )

    @property
    def keeps_references(self) -> bool:
        """Whether a complete run keeps its references."""
        if self.keep_references is not None:
            return self.keep_references
        return self.every is not None or self.copy_references == "always"
