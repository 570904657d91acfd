"""The ``ENGINE`` of :func:`paxos.sql.django_settings`. Programs tell from the end of this name that they have SQLite."""
