"""The pages of the Python API, by what a reader wants to do, and the public names on each."""

from __future__ import annotations

from typing import NamedTuple


class ApiPage(NamedTuple):
    file: str  # in docs/reference/api/
    title: str
    summary: str
    #: The names under each heading. An object with several public names is listed by one of them.
    sections: dict[str, str]

    def names(self) -> list[str]:
        return " ".join(self.sections.values()).split()


API_PAGES = (
    ApiPage(
        "training-scripts.md",
        "Compress your own script",
        "These functions and classes compress the data parallelism of an existing training script.",
        {
            "DDP, FSDP and Trainer": (
                "tw.compress_ddp tw.CompressedDDP tw.compress_fsdp tw.CompressedFSDP "
                "tw.compress_trainer"
            ),
            "Your own training loop": (
                "tw.GradientReducer tw.LocalSteps thinwire.data_parallel.LiecReducer "
                "thinwire.data_parallel.ParameterExchange thinwire.data_parallel.ReplicaGroup "
                "thinwire.data_parallel.averages_of"
            ),
        },
    ),
    ApiPage(
        "pipelines.md",
        "Run a pipeline",
        "These names train and evaluate with pipeline parallelism over compressed links.",
        {
            "Links for your own pipeline": "tw.compress_pipeline tw.Links tw.simulate_links",
            "Pipelines": "tw.Pipeline tw.StepResult tw.EvalResult",
            "Objectives": "tw.Objective tw.TokenLoss tw.ClassLoss",
            "Compression of the links": "tw.Plan tw.default_forward tw.Storage",
            "PyTorch's stages and schedules": (
                "tw.PipelineStage tw.build_schedule tw.stages_of_rank tw.SCHEDULES"
            ),
            "Transports": "tw.Transport tw.GlooTransport tw.EmulatedTransport tw.MemoryTransport",
            "Errors": "tw.LinkError tw.PeerAborted tw.EngineError",
        },
    ),
    ApiPage(
        "splitting.md",
        "Split a model",
        "These functions and classes cut a model into stages or shards, and generate text with "
        "its stages.",
        {
            "Pipeline stages": "tw.load tw.split tw.ModelStage tw.TextGenerator",
            "Other architectures": "tw.register_adapter tw.Adapter tw.Transformer tw.Chain tw.Step",
            "Tensor parallelism and sharded tables": (
                "tw.ColwiseParallel tw.RowwiseParallel tw.ShardedEmbedding tw.compress_torchrec "
                "tw.all_to_all tw.Collective"
            ),
        },
    ),
    ApiPage(
        "tensors.md",
        "Compress a tensor",
        "These functions turn spec strings into codecs and schemes, and tensors into bytes.",
        {
            "Spec strings": "tw.parse tw.codec tw.scheme",
            "Frames": "tw.pack tw.unpack",
            "Codecs": "tw.Codec",
            "Errors": "tw.SpecError tw.FrameError tw.NonFiniteError",
        },
    ),
    ApiPage(
        "extending.md",
        "Write a plugin",
        "These decorators and base classes add a codec, a scheme, a prediction source, an "
        "optimizer or a file format.",
        {
            "Codecs": "tw.register_codec tw.TensorCodec tw.Bits tw.Ragged",
            "Schemes": (
                "tw.register_scheme tw.Scheme tw.Value tw.Sender tw.Receiver tw.Visit tw.Section "
                "tw.Kind"
            ),
            "Prediction sources": "tw.register_source tw.Source",
            "Optimizers and file formats": "tw.register_optimizer tw.register_format",
            "Building blocks of prediction": (
                "thinwire.predict.By thinwire.predict.sources thinwire.predict.tables_of "
                "thinwire.predict.Expectations thinwire.predict.FrozenExpectations "
                "thinwire.predict.Guess thinwire.predict.Part thinwire.predict.Context "
                "thinwire.predict.Table thinwire.predict.Tables thinwire.predict.Map "
                "thinwire.predict.Fit thinwire.predict.as_vectors thinwire.predict.form_of "
                "thinwire.predict.on_grid"
            ),
        },
    ),
    ApiPage(
        "exchanges.md",
        "Choose or write an exchange",
        "An exchange defines how replicas average their gradients or parameters.",
        {
            "Spec strings": "thinwire.exchange.exchange thinwire.exchange.exchange_of_gradients",
            "Built-in exchanges": (
                "thinwire.exchange.Requantized thinwire.exchange.Sparse "
                "thinwire.exchange.PowerSGD thinwire.exchange.DGC thinwire.exchange.Liec "
                "thinwire.exchange.Adaptive thinwire.exchange.Local thinwire.exchange.SparseLoCo "
                "thinwire.exchange.Gossip thinwire.exchange.PowerGossip"
            ),
            "Your own exchange": (
                "tw.register_exchange thinwire.exchange.Exchange thinwire.exchange.Averaging "
                "thinwire.exchange.Peers thinwire.exchange.Call thinwire.exchange.Member "
                "thinwire.exchange.Outcome thinwire.exchange.Steps thinwire.exchange.coded "
                "thinwire.exchange.decoded thinwire.exchange.summed "
                "thinwire.exchange.with_presence"
            ),
        },
    ),
    ApiPage(
        "paper-methods.md",
        "Use a method of the papers",
        "These are the compressed and low-precision optimizers, PCA, and the methods that "
        "compress a model.",
        {
            "Compressed Adam": "tw.QuantizedAdam tw.OneBitAdam",
            "HALP": (
                "tw.optim.HALP tw.optim.SVRG tw.optim.LPSGD tw.optim.LPSVRG tw.optim.Centred "
                "tw.optim.centred_linear tw.optim.centred_linear_backward "
                "thinwire.linear.HALPClassifier thinwire.linear.HALPRegressor"
            ),
            "PCA": "tw.pca",
            "Compression of models": (
                "tw.Compensator tw.merge_tokens tw.collaborative_compress tw.apply_layout"
            ),
        },
    ),
)
