"""A micro-batch without targets on an accelerator."""

import pytest

from tests.devices.common import KIND, on_an_accelerator
from tests.models.test_without_targets import OBJECTIVES, check_stage_without_targets

pytestmark = on_an_accelerator


@pytest.mark.parametrize("objective", OBJECTIVES)
@pytest.mark.parametrize(("dtype", "precision"), [("nf4", "fp16"), ("int8", "fp32")])
def test_a_quantized_stage_gets_gradients_of_zero(dtype, precision, objective, tmp_path):
    check_stage_without_targets(tmp_path, dtype, precision, objective, KIND)
