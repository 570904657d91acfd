"""``python -m campaign``, which ``make simulate`` runs."""

import sys

from campaign.command_line import command
from paxos.cli.app import run

if __name__ == "__main__":
    sys.exit(run(None, command))
