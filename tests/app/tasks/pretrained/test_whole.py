"""Models that can't be cut, and run whole in each process."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.app.train_line import read_arguments
from tests.models import saved
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.planning.resolve.placement import to_data_parallel
from thinwire.app.planning.resolve.replication import check_replicas
from thinwire.app.tasks.base import Undivided, list_stages
from thinwire.app.tasks.registry import task_of


def test_a_model_of_one_block_is_a_replica_in_each_process(tmp_path: Path) -> None:
    source = saved.save(tmp_path / "model", num_hidden_layers=1)
    text = tmp_path / "text.txt"
    text.write_text("\n".join(saved.texts(40)))
    words = [f"--model.path={source}", f"--data.path={text}", "--train.batch=6"]
    config = complete_config(read_arguments(words))
    with pytest.raises(Undivided, match="can't be cut"):
        task_of(config).load_data(config)
    whole = to_data_parallel(config)
    assert (whole.parallel.data, whole.ranks, whole.num_stages, whole.processes) == (2, 1, 1, 2)
    assert whole.replica_batch % whole.pipeline.microbatches == 0
    data = task_of(whole).load_data(whole)
    assert len(task_of(whole).build_model(whole, data).build_stages([0])) == 1
    assert to_data_parallel(
        complete_config(read_arguments([*words[:2], "--train.batch=7"]))
    ).shares == (4, 3)
    on_a_v = complete_config(read_arguments([*words, "--nproc=2", "--pipeline.schedule=V1F1B"]))
    assert list_stages(to_data_parallel(on_a_v), 0) == [0]
    with pytest.raises(ConfigError, match="too small for 2 replicas"):
        check_replicas(
            to_data_parallel(complete_config(read_arguments([*words[:2], "--train.batch=1"])))
        )
