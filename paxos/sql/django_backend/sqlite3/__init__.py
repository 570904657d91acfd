"""The ``ENGINE`` of :func:`paxos.sql.django_settings`. The name ends in ``sqlite3`` because programs detect SQLite that way."""
