"""With this folder on PYTHONPATH, FAKE_GPU=cuda or mps reaches every process of a run.

FAKE_GPU_COUNT is the number of CUDA devices, and FAKE_GPU_BYTES the memory of each.
FAKE_GPU_CARDS names them in order, as in "Tesla T4:7.5,NVIDIA GeForce RTX 3090:8.6".
"""

import os

if kind := os.environ.get("FAKE_GPU"):
    import fake_gpu

    count = int(os.environ.get("FAKE_GPU_COUNT", "1"))
    fake_gpu.install(kind, count, int(float(os.environ.get("FAKE_GPU_BYTES", "16e9"))))
    for index, card in enumerate(filter(None, os.environ.get("FAKE_GPU_CARDS", "").split(","))):
        fake_gpu.set_card(*card.split(":"), index)
