"""Tables, and the transactions of a class that has one (rule 77).

``_keys`` and :mod:`paxos.machine.codec.row_codec` turn keys and rows into bytes, and ``_rows`` holds these bytes in order.
``_transaction`` lends rows to a command as objects, and then commits or undoes the command. ``table`` is the public class,
``declared`` says which classes may have tables, ``binding`` adds tables to objects, and ``stored`` puts them in checkpoints.
``row_shapes`` says which rows fit their annotation.
"""
