"""``paxos help``: shows the guides that messages and alarms name."""

from typing import ClassVar

import click
from rich.console import Console, ConsoleOptions, RenderResult
from rich.markdown import Markdown, TableElement
from rich.table import Table

from paxos.cli import pages


class _FoldedTable(TableElement):
    """In a narrow terminal, rich would cut off long words, such as the names of alarms."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for part in super().__rich_console__(console, options):
            for column in part.columns if isinstance(part, Table) else ():
                column.overflow = "fold"
            yield part


class _Page(Markdown):
    elements: ClassVar = {**Markdown.elements, "table_open": _FoldedTable}


@click.command(
    "help",
    epilog="""\b
Examples:
  paxos help                         # lists the pages
  paxos help repair
  paxos help backup | grep restore
""",
)
@click.argument("page", required=False)
def command(page: str | None) -> None:
    """Show a guide, such as the one for repairs. It needs no network.

    A terminal gets the formatted page, in a pager. A pipe or a file gets the plain Markdown. A path such as
    CONTRIBUTING.md in a page means a file of the sources.
    """
    if page is None:
        click.echo(pages.listing())
        return
    if page not in pages.paths():
        raise click.UsageError(
            f"there is no page {page!r}. The pages are {', '.join(pages.paths())}. For a command, run paxos COMMAND --help"
        )
    console = Console()
    if not console.is_terminal:
        click.echo(pages.markdown(page), nl=False)
        return
    with console.capture() as formatted:
        console.print(_Page(pages.markdown(page), hyperlinks=False))
    click.echo_via_pager(formatted.get())  # click keeps the colors only if the pager can show them
