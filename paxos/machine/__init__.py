"""The classes that users write. Nothing here knows of a node or of the log.

    statemachine   the base class: it takes values as bytes
    replicated     its subclass with typed commands and queries. Begin here
    codec/         Python values to bytes and back, exactly
    tables/        tables, and the transaction that undoes a failed command

**The path of a command.** The caller encodes it once. The leader runs it on its `tentative` state, and logs the changes.

    Bank.deposit(5) --methods--> bytes --_calls--> bank.deposit(5) --outcomes--> result or exception
"""
