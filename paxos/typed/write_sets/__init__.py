"""The leader of a typed group runs the calls, and proposes their changes. Read `write_set_maker.py` first."""
