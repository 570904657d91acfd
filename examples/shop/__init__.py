"""A Django project on a replicated SQLite database. It sells tickets, and none of them twice.

    cd examples
    export DJANGO_SETTINGS_MODULE=shop.settings ME=1      in three pairs of terminals: 1, 2 and 3

    paxos run shop/node.toml --node-id $ME
    python -m django migrate                              once, when the nodes are ready
    gunicorn --preload --workers 2 --bind 127.0.0.1:2761$ME 'django.core.wsgi:get_wsgi_application()'

    curl -X PUT localhost:27611/orders/ada
    curl localhost:27612/orders

Only ``DATABASES`` in settings.py differs from a project on one file. docs/how-to/sqlite.md explains the steps.
"""
