"""The settings of the shop."""

import os

import paxos.sql

DATABASES = {"default": paxos.sql.django_settings(f"unix:shop-{os.environ.get('ME', 1)}.sock", "shop")}

ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["shop"]
ROOT_URLCONF = "shop.urls"
SECRET_KEY = "only for this example"
