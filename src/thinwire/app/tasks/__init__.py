"""The tasks that can be trained, one package each, and the interface that they share."""
