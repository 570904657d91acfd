"""``python -m paxos``: the command line."""

import sys

from paxos.cli import main

if __name__ == "__main__":
    sys.exit(main())
