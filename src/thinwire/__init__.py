"""thinwire: train PyTorch models over slow networks by compressing their communication."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from thinwire.utils import broken_packages as _broken_packages
from thinwire.utils import environment as _environment
from thinwire.utils import lazy_imports as _lazy_imports

__version__ = "0.2.0"

if TYPE_CHECKING:
    from thinwire import optim as optim
    from thinwire.app.data.formats import register_format as register_format
    from thinwire.codecs import Bits as Bits
    from thinwire.codecs import Codec as Codec
    from thinwire.codecs import Ragged as Ragged
    from thinwire.codecs import TensorCodec as TensorCodec
    from thinwire.codecs import codec as codec
    from thinwire.codecs import register_codec as register_codec
    from thinwire.data_parallel import CompressedDDP as CompressedDDP
    from thinwire.data_parallel import CompressedFSDP as CompressedFSDP
    from thinwire.data_parallel import GradientReducer as GradientReducer
    from thinwire.data_parallel import LocalSteps as LocalSteps
    from thinwire.data_parallel import compress_ddp as compress_ddp
    from thinwire.data_parallel import compress_fsdp as compress_fsdp
    from thinwire.data_parallel.exchanges import register_exchange as register_exchange
    from thinwire.data_parallel.pca import pca as pca
    from thinwire.data_parallel.trainer import compress_trainer as compress_trainer
    from thinwire.frame import Kind as Kind
    from thinwire.frame import Section as Section
    from thinwire.frame import pack as pack
    from thinwire.frame import unpack as unpack
    from thinwire.model_parallel.collective import Collective as Collective
    from thinwire.model_parallel.embedding import ShardedEmbedding as ShardedEmbedding
    from thinwire.model_parallel.routing import all_to_all as all_to_all
    from thinwire.model_parallel.styles import ColwiseParallel as ColwiseParallel
    from thinwire.model_parallel.styles import RowwiseParallel as RowwiseParallel
    from thinwire.model_parallel.torchrec import compress_torchrec as compress_torchrec
    from thinwire.models import Adapter as Adapter
    from thinwire.models import Chain as Chain
    from thinwire.models import ModelStage as ModelStage
    from thinwire.models import Step as Step
    from thinwire.models import TextGenerator as TextGenerator
    from thinwire.models import Transformer as Transformer
    from thinwire.models import load as load
    from thinwire.models import register_adapter as register_adapter
    from thinwire.models import split as split
    from thinwire.models.compensator import Compensator as Compensator
    from thinwire.models.merging import merge_tokens as merge_tokens
    from thinwire.models.shrinking.compress import collaborative_compress as collaborative_compress
    from thinwire.models.shrinking.layers import apply_layout as apply_layout
    from thinwire.network import EmulatedTransport as EmulatedTransport
    from thinwire.network import GlooTransport as GlooTransport
    from thinwire.network import MemoryTransport as MemoryTransport
    from thinwire.network import Transport as Transport
    from thinwire.optim import OneBitAdam as OneBitAdam
    from thinwire.optim import QuantizedAdam as QuantizedAdam
    from thinwire.optim import register_optimizer as register_optimizer
    from thinwire.pipeline import SCHEDULES as SCHEDULES
    from thinwire.pipeline import ClassLoss as ClassLoss
    from thinwire.pipeline import EvalResult as EvalResult
    from thinwire.pipeline import Links as Links
    from thinwire.pipeline import Objective as Objective
    from thinwire.pipeline import Pipeline as Pipeline
    from thinwire.pipeline import PipelineStage as PipelineStage
    from thinwire.pipeline import Plan as Plan
    from thinwire.pipeline import StepResult as StepResult
    from thinwire.pipeline import Storage as Storage
    from thinwire.pipeline import TokenLoss as TokenLoss
    from thinwire.pipeline import build_schedule as build_schedule
    from thinwire.pipeline import compress_pipeline as compress_pipeline
    from thinwire.pipeline import default_forward as default_forward
    from thinwire.pipeline import simulate_links as simulate_links
    from thinwire.pipeline import stages_of_rank as stages_of_rank
    from thinwire.schemes import Receiver as Receiver
    from thinwire.schemes import Scheme as Scheme
    from thinwire.schemes import Sender as Sender
    from thinwire.schemes import Value as Value
    from thinwire.schemes import Visit as Visit
    from thinwire.schemes import register_scheme as register_scheme
    from thinwire.schemes import scheme as scheme
    from thinwire.schemes.prediction import Source as Source
    from thinwire.schemes.prediction import register_source as register_source
    from thinwire.utils.errors import EngineError as EngineError
    from thinwire.utils.errors import FrameError as FrameError
    from thinwire.utils.errors import LinkError as LinkError
    from thinwire.utils.errors import NonFiniteError as NonFiniteError
    from thinwire.utils.errors import PeerAborted as PeerAborted
    from thinwire.utils.errors import SpecError as SpecError
    from thinwire.utils.spec import parse as parse

_environment.cap_hub_timeouts()  # here, since transformers and datasets ask the hub too

# Names are imported when first used: torch takes seconds, and the command's errors need none of it.
_HOME_OF = _lazy_imports.read_homes(__file__)


# Type checkers read the imports above; with __getattr__ they would accept any unknown name.
if not TYPE_CHECKING:
    __all__ = sorted(_HOME_OF)  # noqa: PLE0605

    def __getattr__(name: str) -> Any:
        if name == "optim":
            return importlib.import_module("thinwire.optim")
        if name not in _HOME_OF:
            raise AttributeError(f"module 'thinwire' has no attribute {name!r}")
        home = _HOME_OF[name]
        if home != "thinwire.utils.errors":
            # so that every spec has its name
            importlib.import_module("thinwire.data_parallel.exchanges")
        if home.startswith("thinwire.models"):  # A script's rank has loaded that package before.
            _broken_packages.install()
        value = getattr(importlib.import_module(home), name)
        globals()[name] = value
        return value

    def __dir__() -> list[str]:
        return sorted([*__all__, "__version__"])
