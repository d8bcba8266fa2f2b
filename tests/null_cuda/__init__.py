"""Runs thinwire on torch's CUDA build without a card; see docs/developers/tests.md.

CUDA's runtime, its driver and cuBLAS are replaced by functions that do nothing. The CPU computes
small tensors of integers, and floats read as a constant or as noise. The card has its nominal
memory, less 0.5 GB for the runtime. Weights are holes in sparse files, and example answers have two
tokens. Trials that compare values are taken as passed.

Autocast and the host code of flash-linear-attention and bitsandbytes are real, as are the
processes, links, planner, checkpoints and export. Triton compiles one variant of each kernel, or
all with ``--tune`` of ``benchmarks.memory.whole_models``.
"""
