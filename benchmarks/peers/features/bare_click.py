"""The smallest program with click."""

import click

if __name__ == "__main__":
    click.command()(lambda: None)()
