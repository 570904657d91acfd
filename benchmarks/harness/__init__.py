"""The node processes, loads and report that the benchmarks share. This folder has no benchmark."""
