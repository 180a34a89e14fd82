"""The Python clients of run.py."""

import sys
from collections import Counter

import redis
import valkey


def main() -> None:
    plain, cluster = ({"host": "127.0.0.1", "port": int(port), "password": sys.argv[3]} for port in sys.argv[1:3])
    connectors = {
        "redis-py": lambda: redis.Redis(**plain),
        "redis-py-cluster": lambda: redis.RedisCluster(**cluster),
        "valkey-py": lambda: valkey.Valkey(**plain),
        "valkey-py-cluster": lambda: valkey.ValkeyCluster(**cluster),
    }
    clients = {}
    print(*connectors, flush=True)
    for step, (name, action) in enumerate(map(str.split, sys.stdin)):
        try:
            if name not in clients:
                clients[name] = connectors[name.removeprefix("idle-")]()
            client, result = clients[name], []
            if action == "list":
                result = [key.decode() for key in client.scan_iter("fixed:*", count=50)]
            elif action == "nodes":
                # The first redirections only add single slots to the old map.
                slots = Counter(nodes[0].name for nodes in client.nodes_manager.slots_cache.values())
                result = [sum(count > 1000 for count in slots.values())]
            elif action == "read":
                assert all(client.get(f"fixed:{number}") == b"v" for number in range(200))
            else:
                for key in (f"{name}:{number}" for number in range(10)):
                    assert client.set(key, step) and int(client.get(key)) == step
            print("ok", " ".join(map(str, result)), flush=True)
        except Exception as error:
            print("wrong" if isinstance(error, AssertionError) else "error", repr(error), flush=True)


if __name__ == "__main__":
    main()
