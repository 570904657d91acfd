"""The workload of TPC-C on ``examples/tpcc.py``, PostgreSQL and sqlite3. docs/internals/benchmarks.md names its departures."""
