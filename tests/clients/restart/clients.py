"""The Python clients of run.py."""

import sys

import redis
import valkey


def main() -> None:
    plain, cluster = ({"host": "127.0.0.1", "port": int(port), "password": sys.argv[3]} for port in sys.argv[1:3])
    clients = {
        "redis-py": redis.Redis(**plain),
        "redis-py-cluster": redis.RedisCluster(**cluster),
        "valkey-py": valkey.Valkey(**plain),
        "valkey-py-cluster": valkey.ValkeyCluster(**cluster),
    }
    print(*clients, flush=True)
    for step, (name, action) in enumerate(map(str.split, sys.stdin)):
        client, result = clients[name], []
        try:
            if action == "list":
                result = [key.decode() for key in client.scan_iter("fixed:*")]
            elif action == "nodes":
                result = [len(client.get_primaries())]
            else:
                for key in (f"{name}:{number}" for number in range(300)):
                    assert client.set(key, step) and int(client.get(key)) == step
            print("ok", " ".join(map(str, result)), flush=True)
        except Exception as error:
            print("wrong" if isinstance(error, AssertionError) else "error", repr(error), flush=True)


if __name__ == "__main__":
    main()
