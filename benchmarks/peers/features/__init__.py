"""``make peers ARGS=--features``: each feature beside its obvious peer, through each interface, at two sizes.

``catalog`` lists the features. ``with_library``, ``with_sqlite`` and ``with_redis`` have their calls, which run in the process of
``caller``. ``commands`` has those of the command line. ``rounds`` measures them on ``servers``, with a ``meter``.
"""
