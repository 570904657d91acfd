"""The leader of a typed group runs the calls, and proposes their changes. Read `committer.py` first."""
