"""Redirected programs have this folder in ``PYTHONPATH``. So it must have no other module than ``sitecustomize``."""
