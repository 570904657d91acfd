"""The state machine, as the kernel sees it. Nothing here knows of a node or of the log.

statemachine   the base class: it takes values as bytes. Begin here
context        the facts in ``self.paxos``, and the ``decimal`` context of typed calls
calls          commands and queries, and the checks of a value before it is proposed
choice         finds the state machine for a call
"""
