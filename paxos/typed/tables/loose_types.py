"""Keeps the values readable that were stored under an annotation which format 12 has first recorded with ``Any`` (rule 85).

Such a state has ``list[Any]`` for ``Many[int]``, and ``Any | str`` for ``str | UNSET``. Its rows may hold whatever these *loose*
types allow. The class is unchanged, so it must not count as narrower, which would lock these rows away. Each write is
checked exactly.
"""

import typing
from typing import Any, Final, TypeVar

from paxos.typed.codec._shapes import Shape
from paxos.typed.codec.annotations import Annotations, AnnotationSite
from paxos.typed.codec.classes import is_table
from paxos.typed.codec.hints import is_alias, written_value
from paxos.typed.codec.sentinels import is_sentinel
from paxos.typed.codec.type_texts import without_aliases
from paxos.typed.tables.declared import row_hint

_SITE: Final = AnnotationSite("", False)


class LooseTypes(Annotations):
    """Reads annotations as the first schemas of format 12 have them."""

    def text(self, hint: Any) -> str:
        """Returns the type of a field, of an attribute, or of the rows of a table."""
        if is_table(hint) and is_alias(hint):
            return self.text(written_value(typing.get_origin(hint) or hint))
        return without_aliases(self.shape(row_hint(hint) if is_table(hint) else hint, _SITE).text, self.aliases)

    def shape(self, hint: Any, site: AnnotationSite) -> Shape:
        if is_sentinel(hint) or hint in (typing.LiteralString, typing.Never, typing.NoReturn):
            return Shape("Any")
        if isinstance(hint, TypeVar) and hint.__module__ == "typing":  # a bound in quotes stays unresolved
            return self._union([self.shape(each, site) for each in hint.__constraints__ or [hint.__bound__ or Any]])
        return super().shape(hint, site)

    def _alias(self, hint: Any, site: AnnotationSite) -> Shape:
        return self._plain_alias(typing.get_origin(hint) or hint, site)
