"""The ``ENGINE`` of :func:`paxos.sql.django_settings`. Django looks for the module ``base`` in it."""
