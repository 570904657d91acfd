"""The code of one class across releases. Each layer keeps its part of deployments in a folder with this name.

- What the code is: ``source`` and ``schema``, built on ``imported``, ``program`` and ``syntax``.
- What it may read: ``variables``, with ``flow`` and ``constants``.
- Its earlier releases: ``frozen`` and ``borrowed``.
- Which release may follow which: ``schema_changes``.
"""
