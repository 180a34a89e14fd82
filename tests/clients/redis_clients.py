"""Ordinary small programs of Python that use Redis, each against the port that it is given."""

import os
import sys
import threading

PORT = int(sys.argv[1])
URL = f"redis://127.0.0.1:{PORT}/0"


def session(module):
    """A login session that slides, a cache, and a counter that several threads share."""
    client = module.from_url(URL, decode_responses=True)
    client.flushdb()
    client.hset("session:1", mapping={"user": "7", "cart": "apples"})
    client.expire("session:1", 60)
    assert client.hgetall("session:1") == {"user": "7", "cart": "apples"}
    assert 58 <= client.ttl("session:1") <= 60
    with client.pipeline() as pipeline:
        for number in range(100):
            pipeline.set(f"page:{number}", "x" * number, ex=30)
        assert all(pipeline.execute())
    assert sorted(client.scan_iter("page:*")) == sorted(f"page:{number}" for number in range(100))
    assert client.mget("page:3", "none") == ["xxx", None]

    def visit():
        own = module.from_url(URL)
        for _ in range(50):
            own.incr("visits")

    threads = [threading.Thread(target=visit) for _ in range(4)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    assert client.get("visits") == "200"

    def buy(pipeline):
        left = int(pipeline.get("visits"))
        pipeline.multi()
        pipeline.set("visits", left - 1)

    assert client.transaction(buy, "visits") == [True]
    assert client.get("visits") == "199"
    assert client.set("lock", "me", nx=True, ex=5) and not client.set("lock", "you", nx=True)


def django():
    """Django's own cache for Redis."""
    from django.conf import settings

    backend = "django.core.cache.backends.redis.RedisCache"
    settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": URL}})
    from django.core.cache import cache

    cache.set_many({"a": 1, "b": [1, 2]}, timeout=30)
    assert cache.get_many(["a", "b", "c"]) == {"a": 1, "b": [1, 2]}
    assert cache.incr("a", 4) == 5 and cache.add("a", 1) is False
    assert cache.touch("a", 60) and cache.delete("a") and cache.get("a") is None
    cache.clear()


def flask():
    """Sessions of a Flask application."""
    import redis
    from flask import Flask, session as data
    from flask_session import Session

    app = Flask("shop")
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=redis.from_url(URL))
    Session(app)

    @app.route("/")
    def count():
        data["seen"] = data.get("seen", 0) + 1
        return str(data["seen"])

    browser = app.test_client()
    assert [browser.get("/").text for _ in range(3)] == ["1", "2", "3"]


def cluster(protocol):
    """The same keys by a client that asks for the slots first."""
    from redis.cluster import RedisCluster

    client = RedisCluster(host="127.0.0.1", port=PORT + 2, decode_responses=True, protocol=protocol)
    client.flushdb()
    for number in range(50):
        client.set(f"page:{number}", number)
    assert client.get("page:7") == "7" and client.incr("page:7") == 8
    assert len(set(client.scan_iter("page:*"))) == 50


if __name__ == "__main__":
    import redis
    import valkey

    for name, run in [
        ("redis-py", lambda: session(redis)),
        ("valkey-py", lambda: session(valkey)),
        ("redis-py for clusters", lambda: cluster(2)),
        ("redis-py for clusters, RESP3", lambda: cluster(3)),
        ("Django's cache", django),
        ("Flask sessions", flask),
    ]:
        run()
        print("ok", name, flush=True)
    os._exit(0)
