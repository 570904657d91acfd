"""Redirected programs have this folder in ``PYTHONPATH``. So it must contain no module other than ``sitecustomize``."""
