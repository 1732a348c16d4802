import os
import sys

import django
import redis
from django.core.cache import caches
from django.core.servers.basehttp import run
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

# This file stands for both settings.py and limits.py.
os.environ["DJANGO_SETTINGS_MODULE"] = __name__
sys.modules["limits"] = sys.modules[__name__]

INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes"]
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
ROOT_URLCONF = __name__
SECRET_KEY = os.environ["SESSION_SECRET"]
ALLOWED_HOSTS = ["127.0.0.1"]
LOGGING_CONFIG = None  # logs only warnings and errors

# GUIDE


def time():
    """Stops the guide's clock, so that the hourly count cannot restart during the test."""
    return 0


django.setup()
state = caches["state"]

# This module reads the settings when it is imported.
from rest_framework.decorators import api_view


def login(request):
    request.session.cycle_key()
    request.session.update({"user": request.GET["user"], "visits": 0})
    return HttpResponse("ok")


def visit(request):
    if "user" not in request.session:
        return HttpResponse("anonymous")
    request.session["visits"] += 1
    return HttpResponse(f"{request.session['user']} {request.session['visits']}")


def logout(request):
    request.session.flush()
    return HttpResponse("ok")


def increment(request):
    return HttpResponse(str(requests_this_hour("ada")))


@api_view(["POST"])
def throttled(request):
    # The throttle stores the time of each request in its window.
    return HttpResponse(str(len(state.get(UserThrottle().get_cache_key(request, None)))))


def locked(request):
    with state.lock("lock", timeout=60):
        count = state.get("locked", 0) + 1
        state.set("locked", count, timeout=None)
    return HttpResponse(str(count))


def check_cache(request):
    db1 = caches["default"]
    db1.set_many({"a": 1, "b": [2], "c": 3, "d": 4}, timeout=600)
    assert db1.get_many(["a", "b", "missing"]) == {"a": 1, "b": [2]}
    assert db1.incr("a", 5) == 6 and db1.decr("a") == 5
    assert not db1.add("a", 0)

    assert db1.touch("a", 6000) and db1.ttl("a") > 600
    assert db1.touch("a", None) and db1.ttl("a") is None
    assert not db1.touch("missing", 6000)

    assert db1.delete_pattern("c*") == 1
    db1.delete_many(["d", "missing"])
    assert sorted(db1.keys("*")) == ["a", "b"]

    # Clearing affects only its own database. A cluster rejects it for database 0 of the map "default".
    state.set("kept", True)
    db1.clear()
    assert db1.keys("*") == []
    assert state.get("kept")
    try:
        state.clear()
    except redis.ResponseError:
        pass
    return HttpResponse("kept" if state.get("kept") else "cleared")


urlpatterns = [path(view.__name__, view) for view in (login, visit, logout, increment, locked, check_cache)]
urlpatterns.append(path("throttled", throttled))
run("127.0.0.1", int(os.environ["PORT"]), get_wsgi_application(), threading=True)
