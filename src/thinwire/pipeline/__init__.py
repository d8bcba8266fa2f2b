"""Pipelines: torch's schedules over stages that are connected by compressed links."""

from thinwire.pipeline.engine import SCHEDULES, build_schedule, stages_of_rank
from thinwire.pipeline.loss import ClassLoss, TokenLoss
from thinwire.pipeline.objective import Objective
from thinwire.pipeline.pipeline import Pipeline
from thinwire.pipeline.plan import OFF, Plan, default_forward
from thinwire.pipeline.references import Storage
from thinwire.pipeline.result import EvalResult, StepResult
from thinwire.pipeline.stage import PipelineStage

__all__ = [
    "OFF",
    "SCHEDULES",
    "ClassLoss",
    "EvalResult",
    "Objective",
    "Pipeline",
    "PipelineStage",
    "Plan",
    "StepResult",
    "Storage",
    "TokenLoss",
    "build_schedule",
    "default_forward",
    "stages_of_rank",
]
