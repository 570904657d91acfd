"""The private names that the folders on top of the kernel may use. ``test_layers.py`` checks them.

An entry is a module, a name in one, or a *hook*: a private attribute by which the node reaches a state machine without
knowing its class. None of this is public, so any release may change it. An unused entry fails the test, except in ``FOR_CLI``.
"""

FOR_TYPED = {
    # lead to the protocols in `node/cluster/extension.py` and `machine/calls.py`
    "_paxos_extension",
    "_paxos_calls",
    "_paxos_urgent",  # the head of such a call must not name the caller's schema
    # the class checks itself at `open`, and refuses values that are not commands
    "_paxos_check",
    "_paxos_refuse",
    # base classes, hosts and tasks
    "paxos.machine",
    "paxos.node.cluster.extension",
    "paxos.group.leader_work",
    "paxos.group.tasks.completion",
    "paxos.group.tasks.runner",
    # signals, logs and reports
    "paxos.alarm.ends_process",
    "paxos.alarm.is_from_handler",
    "paxos.alarm.is_from_signal",
    "paxos.logger.NODE_ID",
    "paxos.logger.logger",  # for a hook that fails, also in a client
    "paxos.status.Leader",
    "paxos.status.UnusedData",
    "paxos.node.release.__version__",  # a client runs queries only with the release of its node
    "paxos.old_formats.error_class",  # outcomes that an older release has stored
    # messages
    "paxos.errors.error_text",
    "paxos.errors.group_title",
    "paxos.errors.kind_title",
    "paxos.errors.listed",
    # stored and sent data
    "paxos.group.system.recorded_schemas",
    "paxos.group.system.records",
    "paxos.group.system.answers",
    "paxos.group.tasks.messages.AskUnused",
    "paxos.group.tasks.messages.Unused",
    # applying a write set
    "paxos.group.system.replication.Replication",
    "paxos.group.system.agreed.AgreedByWriteSets",
    "paxos.group.system.system_machine.SystemMachine",
    "paxos.group.system.caller_table",
    "paxos.group.system.results.OtherResults",
    # running calls and timers
    "paxos.group.calls._run_queue",
    "paxos.group.applying.applier.Applier",
    "paxos.group.system.timers",
    "paxos.group.system.machines.ValueBlocked",
    # proposing a write set
    "paxos.group.calls.proposals.Proposals",
    "paxos.group.calls.proposals.give_back",
    "paxos.group.calls.proposals.WRITE_SET_DEADLINE_NS",
    "paxos.group.calls.large_values.LargeValues",
    # the compiled steps
    "paxos.native.engine._node_engine.GroupEngine",
    "paxos.native.engine.engine_events",
    "paxos.native.engine._receiver",
    "paxos.native.engine._running",
    "paxos.native.engine._timeline.times_after",
    "paxos.native.engine._call_head",
    # rows in shared memory, which no forked child gets
    "paxos.native._syscalls_maps",
    "paxos.group.tasks._forks",
    # the marks, the lease and the clock that a worker reads
    "paxos.native.engine._board",
    "paxos.native._syscalls.boottime",
    "paxos.syscalls.clock_name",
}

FOR_RECIPES = {
    "_paxos_maintenance",  # the timer of this class only frees what has expired, so it also runs in a paused group
    "_paxos_urgent",  # these commands renew or end a lease, so load does not refuse them
    "_paxos_unordered",  # these commands pass no lease on, so they do not wait for cancelled writes
    # annotations on each Python
    "paxos.machine.inspection.annotated_names",
    "paxos.machine.inspection.signature_of",
    # the classes that an annotation names
    "paxos.typed.codec.hints.choices_of",
    "paxos.typed.codec.hints.is_typed_dict",
    # one method serves asyncio and threads
    "paxos.api.waiting.blocking",
    "paxos.api.waiting.finish",
    "paxos.group.tasks._forks.ProcessBound",  # a forked child needs threads of its own
    "paxos.api.leading.Tenure",  # the writes of a leader's job
    "paxos.group.calls.retry.LEASES",  # a cancelled write ends with the lease of its caller
    "paxos.old_formats.listing_cursor",  # a cursor that an older release has returned
    "paxos.typed.methods.Declaration",  # the commands that a subclass would replace
    # copies of items, which a query does not need
    "paxos.typed.tables.stored.copy_for",
    "paxos.typed._calls.ANSWERING",
    "paxos.typed.tables._transaction.store_of",  # to pass over a job that only another release can read
    "paxos.machine.context.logged_steady",  # a time that no failover takes back
    "paxos.typed.codec.texts.brief",  # a short text for any value
    "paxos.syscalls",  # system calls on Linux and macOS
    "paxos.errors.NotHere",  # a move is no reason for a warning
}

FOR_SQL = {
    "_paxos_maintenance",  # the timer of this class only frees what has expired, so it also runs in a paused group
    # the database gets a timer and a way to propose. It may delay the close of its node
    "_paxos_start",
    "_paxos_stop",
    # the node verifies the files of the database, and offers them to other processes
    "_paxos_scrub",
    "_paxos_share",
    # before a purge, a task of the leader overwrites the unused bytes of the database
    "_paxos_clear",
    "_paxos_wipe",
    "paxos.group.tasks.runner.Tasks",
    "_paxos_on_all_nodes",  # programs expect this state at their own node, so `replicas` does not apply
    "paxos.syscalls",  # system calls on Linux and macOS
    # the same for native code
    "paxos.native._syscalls.boottime",
    "paxos.native._syscalls.find_lock",
    "paxos.native._syscalls.lock_range",
    "paxos.node.mounts.file_system",  # a session refuses a network file system
    "paxos.native.protocol._codec.crc32c",  # checksums of pages
    "paxos.remote.rpc.addresses.parse_endpoint",  # an early check of an address
    # no key or address with a password gets into a URI
    "paxos.config.check_file",
    "paxos.config.check_path",
    "paxos.config.refuse_password",
    # advice in errors
    "paxos.remote.rpc.missing_rights.missing_right",
    "paxos.remote.rpc.missing_rights.socket_advice",
    "paxos.remote.rpc.missing_rights.SHARE",
    # the blocks of `request`
    "paxos.api._request.RequestBlock",
    "paxos.group.tasks._pending.BLOCK",
    "paxos.api.client.stay_at_node",  # a session reads the files of one node
    # advice in errors
    "paxos.errors.WHY_LITTLE_SPACE",
    "paxos.errors.shell_command",
    "paxos.errors.ValueTooLarge",  # an error that they translate
}

FOR_KV = {
    "_paxos_maintenance",  # the timer of this class only frees what has expired, so it also runs in a paused group
    "_paxos_on_all_nodes",  # programs expect this state at their own node, so `replicas` does not apply
    # the service reports its limits, and checks values that come through `serve=`
    "_paxos_limits",
    "_paxos_check_client",
    "_paxos_forget",  # a purge drops the names of watched keys
    "paxos.syscalls",  # system calls on Linux and macOS
    "paxos.errors.ValueTooLarge",  # an error that they translate
    # options and addresses
    "paxos.config.DEFAULTS",
    "paxos.config.address_text",
    "paxos.config.parse_address",
    "paxos.group.tasks.background.in_thread",  # the library leaves asyncio's default executor to the application
    "paxos.listening.listening_socket",  # all ports listen alike
    # the port: listener, TLS, unauthenticated clients, budgets
    "paxos.remote.server.port.PortClients",
    "paxos.remote.server.port.PortConnection",
    "paxos.remote.server._resp_parser.ProtocolError",  # a malformed request
    # the cost of a request
    "paxos.remote.server.budgets.SECONDS_PER_BYTE",
    "paxos.remote.server.budgets.MANY_COMMANDS",
    "paxos.remote.server.budgets.FEW_BYTES",
    "paxos.remote.server.access.Gate",  # authentication
    # rights and users
    "paxos.remote.server.users.Port",
    "paxos.remote.server.users.Right",
    "paxos.remote.server.users.CATEGORIES",
    "paxos.remote.server.users.User",
    "paxos.remote.server.users.DEFAULT",
    "paxos.remote.server.users.NOBODY",
    "paxos.remote.server.users.digest_of",
    # what a user may see
    "paxos.remote.server.permits.error_without_data",
    "paxos.remote.server.permits.status_without_data",
}

FOR_CLI = {
    *(
        f"paxos.{name}"
        for name in ("recipes", "sql", "kv", "__version__", "errors", "config", "metrics", "offline", "testing")
    ),
    "paxos.alarm",  # for the list in `paxos help`
    "paxos.logger.indented",  # `paxos run` also writes the records of other loggers
    "paxos.listening.listen",  # the port for Redis opens before its node
    "paxos.syscalls",  # no other module may make these system calls
    "paxos.group.tasks.background.in_thread",
    "paxos.group.tasks.children",
    "paxos.group.tasks.garbage",  # only the command line owns its process
    "paxos.native.engine._running.end_process_after",
    "paxos.native.engine.formats.NEWEST_FORMAT",  # `paxos admin upgrade` may have asked a node of an older release
    "paxos.api.node.on_waiting",  # only the command line reports to systemd
    "paxos.node.bootstrap.answering_cluster",  # only the command line has the addresses of the cluster that it replaces
    "paxos.remote.client",  # for the calls of RPCS that the public classes do not offer
    "paxos.remote.rpc",
    "paxos.remote.server",
    "paxos.remote.metrics.health",
    "paxos.status.FailedValue",  # the answer to NEXTFAILURE
    "paxos.group.members.placement",  # the answer to PLANMOVES
    "paxos.group.members.leadership",  # the limit of leases, and their flag in a log
}

INTERFACES = {"typed": FOR_TYPED, "recipes": FOR_RECIPES, "sql": FOR_SQL, "kv": FOR_KV, "cli": FOR_CLI}
