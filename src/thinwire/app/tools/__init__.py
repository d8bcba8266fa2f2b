"""The tools that examine thinwire itself: benchmarks, checks, studies and the self-test."""
