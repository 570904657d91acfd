"""The tables of the shop."""

from django.db import models


class Order(models.Model):
    key = models.CharField(max_length=100, unique=True)  # the customer chooses it, so a request can be repeated
    seat = models.IntegerField()
