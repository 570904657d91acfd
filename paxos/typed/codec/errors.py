"""The errors of the codec. Its callers turn them into errors for the user."""

from typing import Final

from paxos.typed.codec.sentinels import from_member, is_sentinel

#: Many people annotate attributes in ``__init__``. So a message that asks for an annotation also says where to put it.
IN_THE_BODY: Final = "in the body of its class (Python drops an annotation in __init__)"


class Unstorable(TypeError):
    """A value cannot be stored losslessly. The message continues a sentence that begins with the path to the value."""

    def __init__(self, value: object, why: str) -> None:
        super().__init__(why)
        self.value = value


class TooLarge(Unstorable):
    """The encoding of a value has passed its limit, and was given up there."""


class TooDeep(Unstorable):
    """A row has more levels than a command may store. Earlier releases have stored such rows, so ``data`` has its bytes."""

    def __init__(self, why: str, data: bytes) -> None:
        super().__init__(None, why)
        self.data = data


class Undeclared(Unstorable):
    """No annotation names the class ``cls``."""

    def __init__(self, value: object, cls: type) -> None:
        name = cls.__name__
        noun = "sentinel" if is_sentinel(from_member(value)) else "class"
        super().__init__(
            from_member(value), f"needs the {noun} {name}, which no annotation names. Name {name} in the annotation"
        )
        self.cls = cls


class Unbound(Unstorable):
    """Only calls and events name the class of a value. A release may change such a class freely, so the state cannot hold it."""

    def __init__(self, value: object) -> None:
        name = type(value).__name__
        super().__init__(
            value,
            f"has the class {name}, which no annotation of the state names. Name it there, also in the place of Any. A recipe "
            f"takes it as its argument, as in Queue[{name}]",
        )


class Malformed(ValueError):
    """The bytes cannot be decoded."""


class Unknown(Malformed):
    """Bytes name a class, a field or a member that the schema does not have. Another release may know it."""


class MissingResource(RuntimeError):
    """This machine lacks something that a value needs, such as a time zone. Other machines may have it."""
