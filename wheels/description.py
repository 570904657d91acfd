"""Makes the description that PyPI shows. setup.py calls :func:`description` for each build.

The description is README.md with two changes. It says how to install from the index. And its links are absolute, because
PyPI has none of the files that they name. The links begin with ``Repository`` of ``[project.urls]``, and name the tag of this
version. Without that address they stay relative, so a local build works.

As a program, this file refuses a release that would have broken links. Its argument is the address of the repository.
"""

import re
import sys
import tomllib
from pathlib import Path
from typing import Any
from urllib.parse import urljoin

CHECKOUT_ONLY = re.compile(r"^<!-- checkout only -->$.*?^<!-- end of checkout only -->$", re.MULTILINE | re.DOTALL)
FROM_THE_INDEX = """\
```sh
pip install 'cypaxos[cli]'
```

The package needs Python 3.14 or later. If no wheel fits your system, pip
[builds it from source](docs/reference/compatibility.md#building-from-source)."""

CODE_OR_LINK = re.compile(
    r"""
    (?P<ticks>`+) .*? (?P=ticks)  # code, in which calls[0](x) is no link
    | (?: (?P<image> !\[ [^]]* \]\( | \bsrc=" ) | \]\( | \bhref=" ) (?P<target> [^\s)"\#] [^\s)"]* )
    """,
    re.VERBOSE | re.DOTALL,
)


def project_in(top: Path) -> dict[str, Any]:
    return tomllib.loads((top / "pyproject.toml").read_text(encoding="utf-8"))["project"]


def repository_of(project: dict[str, Any]) -> str | None:
    """Returns "OWNER/NAME" on GitHub, or None if the project has no address."""
    address = project.get("urls", {}).get("Repository")
    if address is None:
        return None
    found = re.fullmatch(r"https://github\.com/([\w.-]+/[\w.-]+?)(?:\.git)?/?", address)
    if not found:
        raise SystemExit(
            f'pyproject.toml has Repository = "{address}" under [project.urls]. '
            "Write it as https://github.com/OWNER/NAME, or teach wheels/description.py the links of that host"
        )
    return found[1]


def with_absolute_links(text: str, repository: str, tag: str) -> str:
    pages = f"https://github.com/{repository}/blob/{tag}/"
    images = f"https://raw.githubusercontent.com/{repository}/{tag}/"  # the other address gives a page around the image

    def absolute(found: re.Match[str]) -> str:
        if found["ticks"]:
            return found[0]
        opening = found[0].removesuffix(found["target"])
        return opening + urljoin(images if found["image"] else pages, found["target"].lstrip("/"))

    return CODE_OR_LINK.sub(absolute, text)


def description(top: Path) -> str:
    """Returns the description of the sources in ``top``, as Markdown."""
    project = project_in(top)
    text = CHECKOUT_ONLY.sub(FROM_THE_INDEX, (top / "README.md").read_text(encoding="utf-8"))
    repository = repository_of(project)
    return with_absolute_links(text, repository, f"v{project['version']}") if repository else text


def check_address(top: Path, address: str) -> None:
    """PyPI never lets a description change, so a wrong address must stop the release."""
    repository = repository_of(project_in(top))
    if repository is None or f"https://github.com/{repository}".lower() != address.lower():
        named = f"the repository {repository}" if repository else "no repository"
        raise SystemExit(
            f"pyproject.toml names {named}, so the links on PyPI would be broken. Put this above "
            f'[project.scripts], commit it, and tag that commit:\n\n[project.urls]\nRepository = "{address}"'
        )


if __name__ == "__main__":
    check_address(Path(), sys.argv[1])
