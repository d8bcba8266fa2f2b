"""Direct preference optimization (DPO): its samples, its reference model and its loss."""
