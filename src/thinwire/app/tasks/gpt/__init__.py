"""A small GPT that is trained on bytes of text."""
