"""Python libraries that need Lua scripts, used concurrently.

Usage: redis_scripts.py CLUSTER_PORT PORT...

Each PORT is the Redis port of one node of the same cluster. The threads are spread over them.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

import redis

CLUSTER_PORT = int(sys.argv[1])
URLS = [f"redis://127.0.0.1:{port}/0" for port in sys.argv[2:]]
THREADS = 6


def concurrently(work, repeats):
    """Calls work(node) repeatedly in each thread, and returns all results."""
    with ThreadPoolExecutor(THREADS) as pool:
        runs = pool.map(lambda thread: [work(thread % len(URLS)) for _ in range(repeats)], range(THREADS))
        return [result for run in runs for result in run]


def lock():
    clients = [redis.from_url(url) for url in URLS]
    clients[0].set("protected", 0)

    def increment(node):
        with clients[node].lock("mutex", timeout=60, sleep=0.005) as held:
            clients[node].set("protected", int(clients[node].get("protected")) + 1)
            assert held.extend(5) and held.reacquire() and held.owned()

    concurrently(increment, 10)
    assert int(clients[-1].get("protected")) == 10 * THREADS and not clients[-1].exists("mutex")
    lost = clients[0].lock("mutex", timeout=60)
    assert lost.acquire(blocking=False)
    clients[-1].set("mutex", "another owner")
    try:
        lost.release()
    except redis.exceptions.LockNotOwnedError:
        assert clients[0].get("mutex") == b"another owner"
    else:
        raise AssertionError("released the lock of another owner")


def cluster_client():
    client = redis.RedisCluster(host="127.0.0.1", port=CLUSTER_PORT)
    digest = client.script_load("return redis.call('incr', KEYS[1])")
    assert [client.evalsha(digest, 1, f"slot:{key}") for key in range(20)] == [1] * 20
    assert client.eval_ro("return redis.call('get', KEYS[1])", 1, "slot:7") == b"1"
    with client.lock("cluster mutex", timeout=60):
        assert client.exists("cluster mutex")


def django():
    from django.conf import settings

    backend = "django_redis.cache.RedisCache"
    backends = {f"node{node}": {"BACKEND": backend, "LOCATION": url} for node, url in enumerate(URLS)}
    settings.configure(CACHES={"default": backends["node0"], **backends})
    from django.core.cache import cache, caches
    from django.test import RequestFactory
    from django_ratelimit.core import is_ratelimited

    cache.set("hits", 0, timeout=600)
    counts = concurrently(lambda node: caches[f"node{node}"].incr("hits"), 50)
    assert sorted(counts) == list(range(1, 50 * THREADS + 1)) and cache.ttl("hits") > 0

    def is_limited(_node):
        # The window is long enough not to end during the test.
        return is_ratelimited(RequestFactory().get("/"), group="page", key="ip", rate="25/1000d", increment=True)

    assert concurrently(is_limited, 10).count(False) == 25


def flask_limiter():
    from flask import Flask
    from flask_limiter import Limiter

    def make_app(url):
        app = Flask("shop")
        limiter = Limiter(lambda: "ada", app=app, storage_uri=url, strategy="fixed-window")
        app.route("/")(limiter.limit("25/hour")(lambda: "hello"))
        return app, limiter

    apps = [make_app(url) for url in URLS]
    statuses = concurrently(lambda node: apps[node][0].test_client().get("/").status_code, 10)
    assert (statuses.count(200), statuses.count(429)) == (25, 10 * THREADS - 25), statuses


if __name__ == "__main__":
    redis.from_url(URLS[0]).flushdb()
    for name, run in [
        ("redis-py's Lock", lock),
        ("redis-py's scripts for clusters", cluster_client),
        ("django-redis and django-ratelimit", django),
        ("Flask-Limiter", flask_limiter),
    ]:
        run()
        print(f"ok {name}, nodes: {len(URLS)}", flush=True)
