"""Fine-tuning of pretrained models of the transformers library."""
