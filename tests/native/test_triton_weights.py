"""The kernels of quantized weights against plain torch, in Triton's interpreter and compiled.

As a script it runs the comparisons, since the interpreter is chosen before Triton is imported.
"""

import itertools

import torch

from thinwire.models import kernel_choice, quantized, weight_kernels
from thinwire.models.widening import Parts, widen_by_torch

FORMS = [*quantized.GROUPS, "mxfp4"]
DTYPES = [torch.bfloat16, torch.float16, torch.float32]

if __name__ == "__main__":
    for form, dtype in itertools.product(FORMS, DTYPES):
        w = torch.randn(2, 9, 1101) * torch.logspace(-7, 0, 9)[:, None]
        stack = Parts(*map(torch.stack, zip(*(quantized.encode(m, form).values() for m in w))))
        chosen = torch.tensor([1, 0])
        a, b = weight_kernels.widen(stack, dtype, chosen), widen_by_torch(stack, dtype, chosen)
        x = torch.randn(2, 1101).to(dtype)
        y = weight_kernels.multiply(x, stack, None, chosen)
        e = (widen_by_torch(stack, torch.float64, chosen)[..., :1101] * x[:, None]).sum(2)
        print(form, dtype, torch.equal(a.view(torch.uint8), b.view(torch.uint8)), ((y-e)/e).abs().max())
