"""Smaller log segments by default, in this process and in all that tests start (Python imports this module at its start).

A new node fills its first segments with zeros. With the default size these are 192 MiB for each node of each example
and test. No example or test depends on these two defaults.

No call counts as slow. On a loaded machine, the line for a slow call would appear in any log that a test compares.

The garbage collector also runs less often. With its default, it takes a fifth of the time that a new process needs to start.
The checked build keeps the default, because each collection there also tests the compiled classes.
"""

import gc
import os
from dataclasses import fields

from paxos.config import Options, Tuning

if not os.environ.get("PAXOS_DEBUG"):
    gc.set_threshold(50_000)

assert Tuning.__init__.__kwdefaults__ is not None
Tuning.__init__.__kwdefaults__.update(segment_bytes=1 << 18, batch_bytes=1 << 17)

SMALL = {"max_value": 1 << 17, "slow_call": 0}

names = [field.name for field in fields(Options)]
defaults = list(Options.__init__.__defaults__ or ())
for name, value in SMALL.items():
    defaults[names.index(name) - len(names)] = value
Options.__init__.__defaults__ = tuple(defaults)
