"""The command ``paxos`` itself: finds the subcommand, runs it, and reports its errors."""

import importlib
import re
from collections.abc import Sequence
from typing import Final

import click

from paxos import ConfigError, PaxosError, SchemaDiffers, VersionRefused, __version__
from paxos.cli.output import complain

#: Each subcommand is the object ``command`` in the module with its name. With its summary here, the help imports none of them.
SUBCOMMANDS: Final = {
    "admin": "Checkpoint, upgrade, repair, drop or purge groups, and set leases.",
    "backup": "Go back to an earlier state, or save a cluster to a file.",
    "bench": "Measure a cluster on this machine.",
    "certs": "Make certificates or a shared secret, for TLS.",
    "demo": "Kill the leader of three nodes, and check that no write is lost.",
    "doctor": "Check this machine before it gets a node.",
    "export": "Write the tables and attributes of a group to a new FILE.",
    "help": "Show a guide, such as the one for repairs.",
    "import": "Load JSON, CSV or SQLite into tables.",
    "init": "Bootstrap a new, empty cluster of running nodes.",
    "inspect": "Show and check the data of a node or of a backup.",
    "member": "Change the members of a running cluster, at any of its nodes.",
    "recover": "Build a new cluster after a majority was lost for good.",
    "run": "Run one node until SIGTERM or Ctrl-C.",
    "shell": "Read and correct rows, in Python with your classes.",
    "sim": "Test a state machine on simulated clusters with random faults.",
    "sql": "Use replicated SQLite databases.",
    "status": "Show the whole cluster: members, groups and alarms.",
}
#: A URL that was given in place of a file or a name may have a password after its user, or in its query.
_PASSWORD_IN_URL: Final = re.compile(r"(?i)(:/+[^\s/:]*:)\S+(?=@)|([?&;]\w*(?:pass|pwd|secret|token|sig)\w*=)[^\s&']+")

EXAMPLES = """\b
Examples:
  paxos demo
  paxos doctor -c node.toml --node-id 1
  paxos run node.toml --node-id 1
  paxos init -c node.toml            # once, when all nodes of a new cluster run
  paxos status -c node.toml
  paxos help repair                  # `paxos help` lists all guides
  paxos shell -c node.toml
  paxos sql shop "select count(*) from orders" -c node.toml
  paxos inspect state -c node.toml
  paxos backup create -c node.toml monday.paxos
  paxos member add 4 10.0.0.4:7101 -c node.toml
  paxos recover /mnt/old2            # after a majority of the nodes was lost for good: shows what is left
"""


class _Subcommands(click.Group):
    """Imports a subcommand only when it is needed. So ``paxos run`` does not load the simulator, for example."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(SUBCOMMANDS)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([*SUBCOMMANDS.items()])

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in SUBCOMMANDS:
            return None
        command: click.Command = importlib.import_module(f"paxos.cli.{cmd_name}").command
        return command


@click.group(
    "paxos",
    cls=_Subcommands,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
    epilog=EXAMPLES,
    invoke_without_command=True,
)
@click.version_option(__version__, message="%(prog)s %(version)s", help="Show the installed release and exit.")
@click.pass_context
def cli(ctx: click.Context) -> None:
    """Run nodes with your classes, SQLite databases or a service for Redis clients, and look after them."""
    if ctx.invoked_subcommand is None:
        click.echo(ctx.get_help(), err=True)
        ctx.exit(2)


def run(arguments: Sequence[str] | None, command: click.Command = cli) -> int:
    """Runs the command line. Prints an error on stderr, and returns the exit status."""
    try:
        given = list(arguments) if arguments is not None else None
        status = command.main(given, prog_name=command.name, standalone_mode=False)
    except click.UsageError as error:
        path = error.ctx.command_path if error.ctx is not None else "paxos"
        message = " ".join(error.format_message().split())
        message = re.sub(r"(?<=:)(?!/)\S+@", "***@", message)  # click quotes an unexpected USER:PASSWORD@HOST
        complain(f"{path}: {_PASSWORD_IN_URL.sub(r'\1\2***', message)} (see {path} --help)")
        return 2
    except click.Abort, KeyboardInterrupt:
        complain("paxos: interrupted")
        return 130
    except (PaxosError, OSError) as error:
        # Keep the line breaks of these errors: they may show code to copy, or a list of invalid lines.
        has_lines = isinstance(error, ConfigError | SchemaDiffers) or isinstance(error.__cause__, VersionRefused)
        text = str(error) if has_lines else re.sub(r"\s*\n\s*", " ", str(error).strip())  # spaces may be in a name
        for line in f"paxos: {text or type(error).__name__}".split("\n"):
            complain(_PASSWORD_IN_URL.sub(r"\1\2***", line))
        return 1
    except SystemExit as error:
        return error.code if isinstance(error.code, int) else 1
    except BaseException as error:
        from asyncio import CancelledError  # this import would take as long as all the rest of `paxos --help`

        if not isinstance(error, CancelledError):
            raise
        complain("paxos: terminated")
        return 143
    # Without its standalone mode, click returns the exit status or the result of the command.
    return status if isinstance(status, int) else 0
