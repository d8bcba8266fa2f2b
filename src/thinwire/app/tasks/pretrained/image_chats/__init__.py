"""Chats with images: the processor, the images of a run, and their encodings."""
