"""Typed classes: a state machine of the kernel whose values are changed rows.

    replicated     the base class, with commands and queries. Begin here
    bookkeeping    what the library knows of each object of such a class
    codec/         Python values to bytes and back, exactly
    tables/        tables, and the transaction that undoes a failed command
    table_calls    the built-in calls that read and change any row
    write_sets/    the leader runs calls, and each node applies their changes
    releases/      the classes of a kind across releases
    extension      the parts that the kernel asks for. The kernel imports nothing from this folder

**The path of a command.** The caller encodes it once. The leader runs it on its `tentative` state, and logs the changes.

    Bank.deposit(5) --methods--> bytes --_calls--> bank.deposit(5) --outcomes--> result or exception
"""
