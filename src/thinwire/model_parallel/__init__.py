"""Layers that are spread over ranks: tables of embeddings, and tensor parallelism."""
