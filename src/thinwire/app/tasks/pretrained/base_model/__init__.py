"""The base of a fine-tuned model: its identity, and its files other than the weights."""
