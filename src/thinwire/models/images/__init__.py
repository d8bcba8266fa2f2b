"""Lets the stages of a language model read images, as tokens beyond its vocabulary."""
