"""Writes a trained model as transformers, PEFT and llama.cpp read it.

``export`` is the job of the command. ``pretrained`` writes the files from the tensors that
``trained`` merges, and ``gguf/`` converts them for llama.cpp and Ollama.
"""
