"""The program ``thinwire``, which is built on the library around this package.

The library imports nothing from here. Apart from ``tw.register_format``, nothing in here is a
public interface for Python code. CONTRIBUTING.md has a map of the packages.
"""
