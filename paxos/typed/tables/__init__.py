"""Tables, and the transactions that undo a failed command (rule 77).

``_keys`` and :mod:`paxos.typed.tables.row_codec` turn keys and rows into bytes, and ``_rows`` holds these bytes in order.
``_transaction`` lends rows to a command as objects, and then commits or undoes the command. ``table`` is the public class,
``declared`` checks the state of classes, ``binding`` equips their objects, and ``stored`` puts tables in checkpoints.
``row_shapes`` says which rows fit their annotation. ``_journal`` writes the changes of commands as bytes, and ``applied_state``
is the state that such bytes make. ``key_order`` sorts enums in loops, and ``pins`` keeps the rows of scans.
"""
