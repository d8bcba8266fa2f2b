"""Pipelines: torch's schedules over stages that are connected by compressed links."""

from thinwire.pipeline.drop_in.links import Links as Links
from thinwire.pipeline.drop_in.schedule import compress_pipeline as compress_pipeline
from thinwire.pipeline.drop_in.simulation import simulate_links as simulate_links
from thinwire.pipeline.engine import SCHEDULES as SCHEDULES
from thinwire.pipeline.engine import build_schedule as build_schedule
from thinwire.pipeline.engine import stages_of_rank as stages_of_rank
from thinwire.pipeline.loss import ClassLoss as ClassLoss
from thinwire.pipeline.loss import TokenLoss as TokenLoss
from thinwire.pipeline.objective import Objective as Objective
from thinwire.pipeline.pipeline import Pipeline as Pipeline
from thinwire.pipeline.plan import OFF as OFF
from thinwire.pipeline.plan import Plan as Plan
from thinwire.pipeline.plan import default_forward as default_forward
from thinwire.pipeline.references import Storage as Storage
from thinwire.pipeline.result import EvalResult as EvalResult
from thinwire.pipeline.result import StepResult as StepResult
from thinwire.pipeline.stage import PipelineStage as PipelineStage
