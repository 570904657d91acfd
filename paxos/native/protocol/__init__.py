"""The Paxos protocol as functions over C structs. These functions do no I/O and read no clock.

**A new field in a frame.** Nodes upgrade one at a time, so first let a node speak two versions, which it cannot so far. Raise
``WIRE_VERSION``, and keep ``WIRE_OLDEST``. ``read_answer`` must note the shared version, ``frame_check`` must know both sizes,
and ``net_send`` and ``net_frame`` must translate.

1. Add the field to its struct in _types.pxd, aligned, and before any ``value``. Pad the struct to a multiple of 8 bytes.
2. In _codec.pyx, correct ``_SIZES``, and refuse invalid numbers in ``_check_body`` (rule 22).
3. Set the field after ``frame_begin``, and use it in the function that ``replica_receive`` calls.
4. Correct the tests' own codec in tests/support/frames.py, tests/simulation/forged_frames.py, and the offsets in the model
   checker's ``_frame``. If the field differs in each frame, clear it in ``message_number``, or the model checker may never end.

**A new record in the log.** Older releases refuse an unknown type, so write it only in a new cluster format. Never change a body.

1. Declare it in _types.pxd and ``_SIZES``, and make it the last type in ``log_known``.
2. Fill in the body right after ``record_add``. A frame that depends on it passes ``r.logged`` to ``frame_begin`` (rules 1 and 2).
3. Read it in ``replica_restore``, which returns -1 for invalid content. If it must outlive its segment, write it again in
   ``learner_base`` (rule 15), and let ``replica_restore`` accept it twice.
4. Add it to offline/log_records.py and tests/support/frames.py. If a start needs it, write it in offline/recovery/new_cluster.py.

Describe both on their page in docs/internals. The model checker must save a new field of ``Replica``, and its import says how. If
its numbers of states change, find out why before you correct ``SEEN`` and ``PASSED`` in its tests.
"""
