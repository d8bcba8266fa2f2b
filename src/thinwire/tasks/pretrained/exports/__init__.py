"""Exports a fine-tuned model or its adapter, with the files of its base."""
