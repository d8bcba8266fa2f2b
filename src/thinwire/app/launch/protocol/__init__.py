"""The messages between the coordinator and its machines and ranks."""
