"""The workload of TPC-C on ``examples/tpcc.py``, PostgreSQL and sqlite3. docs/explanation/peers.md names its departures."""
