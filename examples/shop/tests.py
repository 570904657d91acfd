"""``python -m django test shop`` runs this on a database in memory. It needs no node."""

from django.test import TestCase


class Orders(TestCase):
    def test_a_repeated_request_gets_the_same_seat(self) -> None:
        seats = [self.client.put(f"/orders/{key}").json()["seat"] for key in ("ada", "grace", "ada")]
        assert seats == [1, 2, 1]
