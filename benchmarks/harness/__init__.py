"""What the benchmarks share: node processes, loads, and the report. This folder has no benchmark."""
