"""A program that uses Django's cache and its sessions. The argument is the address of a Redis server."""

import sys
import time

import django
from django.conf import settings
from django.core.cache import cache
from django.http import HttpRequest, HttpResponse
from django.test import Client
from django.urls import path


def visit(request: HttpRequest) -> HttpResponse:
    request.session["visits"] = request.session.get("visits", 0) + 1
    if "last" in request.GET:
        request.session.cycle_key()
        request.session.set_expiry(1)
    return HttpResponse(str(request.session["visits"]))


urlpatterns = [path("", visit)]


def main(location: str) -> None:
    settings.configure(
        SECRET_KEY="test",
        ALLOWED_HOSTS=["testserver"],
        ROOT_URLCONF=__name__,
        CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": location}},
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    )
    django.setup()
    cache.set("a", {"x": 1})
    assert (cache.add("a", 2), cache.add("n", 2), cache.incr("n", 5), cache.decr("n")) == (False, True, 7, 6)
    assert cache.get_or_set("b", "new", None) == "new"
    cache.set_many({"c": 1, "short": 2, "kept": 3}, 600)
    assert cache.get_many(["a", "c", "none"]) == {"a": {"x": 1}, "c": 1}
    assert (cache.touch("short", 1), cache.touch("kept", None), cache.touch("none")) == (True, True, False)
    assert (cache.delete("a"), cache.has_key("a"), cache.incr_version("c")) == (True, False, 2)
    cache.delete_many(["b", "n"])

    browser = Client()
    assert [browser.get(url).content for url in ("/", "/", "/?last")] == [b"1", b"2", b"3"]
    session = "django.contrib.sessions.cache" + browser.cookies["sessionid"].value
    while cache.has_key("short") or cache.has_key(session):  # the caller has a time limit
        time.sleep(0.05)
    assert (browser.get("/").content, cache.get("kept")) == (b"1", 3)
    cache.clear()
    assert cache.get("kept") is None


if __name__ == "__main__":
    main(sys.argv[1])
