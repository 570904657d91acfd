"""Measures the library and other systems side by side: ``make peers``. See docs/internals/benchmarks.md."""
