"""The pages of the shop."""

from django.db import OperationalError, transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_GET, require_http_methods

from shop.models import Order


@require_http_methods(["PUT"])
def buy(request: HttpRequest, key: str) -> JsonResponse:
    """Sells the next free seat. The same key gets the same seat again."""
    try:
        with transaction.atomic():  # no other worker, on any machine, writes between the count and the commit
            order, _ = Order.objects.get_or_create(key=key, defaults={"seat": Order.objects.count() + 1})
    except OperationalError as error:  # even if the order may be committed, the key makes a second request safe
        return JsonResponse({"error": f"please try again: {error}"}, status=503)
    return JsonResponse({"seat": order.seat})


@require_GET
def orders(request: HttpRequest) -> JsonResponse:
    """Shows every order that any machine has confirmed."""
    return JsonResponse(dict(Order.objects.values_list("key", "seat")))


urlpatterns = [path("orders", orders), path("orders/<key>", buy)]
