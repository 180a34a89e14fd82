#!/usr/bin/env python3
"""Generates docs/benchmarking/figures.md, or makes single comparisons of Annulus and a rival.

    bench/scripts/figures.py page     regenerates the whole page; see `page --help`
    bench/scripts/figures.py [--runs 5] [--seconds 3] [--dir DIR] [--baseline PROGRAM] SECTION...

Sections:
    get periodic sync rtt     one shard against a Redis server (Debian: redis-server)
    resp                      redis-benchmark against both (Debian: redis-server, redis-tools)
    engine overwrite tcp      5 GiB against RocksDB (bench/rivals, see bench/README.md)
    values                    small requests beside values of 1 MiB
    n1                        a namespace with one copy in a cluster, against a node of its own
    cluster                   three nodes against one
    three                     CPU time of three nodes (--dir /dev/shm/three: data in memory)
    etcd                      three nodes against three of etcd (Debian: etcd-server; --etcdload)
    linear                    linearizable keys against a quorum's, three nodes
    kill catchup              three nodes, one of which goes away and comes back
    join                      a fourth node takes its share of 1 GiB a node, under load
    backup                    three nodes to a directory, and back into one
    overload                  up to ten times of what they can do

With --baseline another build of annulus takes its turn too, in get, periodic, sync, rtt, cluster
and three.

Servers run on core 0, the load on core 1; clusters on both. Everything listens on loopback, every
run is bounded in time, and every process that was started is stopped. Believe ratios. A virtual
machine whose host gives its time to others, or limits it, stands still for milliseconds: what it
lost is told below the figures, and tails above 1 % of it are the host's.
"""

import argparse
import concurrent.futures
import contextlib
import json
import operator
import os
import pathlib
import shutil
import signal
import statistics
import subprocess
import sys
import time

from launcher import DevCluster, Node, Redis, Server, run_main, stolen_seconds, wait_until
from published import page

ROOT = pathlib.Path(__file__).resolve().parents[2]
BIN = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "release"
ANNULUS, BENCH = str(BIN / "annulus"), str(BIN / "annulus-bench")
RIVALS = os.environ.get("ANNULUS_RIVALS", str(ROOT / "bench/rivals/target/release/annulus-rivals"))
KEYS = 1_000_000


def fresh(name):
    path = ARGS.dir / name
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir(parents=True)
    return path


def builds():
    """This build, and the baseline if there is one."""
    return [ANNULUS, ARGS.baseline] if ARGS.baseline else [ANNULUS]


PORTS = ["--listen", "127.0.0.1:7801", "--peer-listen", "127.0.0.1:7802", "--admin-listen", "127.0.0.1:7803"]


def annulus(*options, keep=None, program=None):
    path = keep or fresh("annulus")
    return Node(program or ANNULUS, path / "data", [*PORTS, "--cores", "0", "--shards", "1", *options])


def redis(*options):
    return Redis(["taskset", "-c", "0", "redis-server"], fresh("redis"), 7800, options)


def bench(*options, cores="1", server=None, allowed=(0,)):
    command = [BENCH, "run", "--json", *options]
    if cores:
        command += ["--cores", cores]
    if server:
        command += ["--server-pid", str(server.pid)]
    before = stolen_seconds()
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    lost = stolen_seconds() - before
    if done.returncode not in allowed:
        sys.exit(f"{' '.join(command)}: exit {done.returncode}\n{done.stderr[-2000:]}")
    run = json.loads(done.stdout.strip().splitlines()[-1])
    return run | {"stolen": lost / max(run["seconds"], 0.001)}


OURS = ["--addr", "127.0.0.1:7801"]
THEIRS = ["--target", "redis://127.0.0.1:7800"]


def cpu(run):
    return run["server"]["cpu_us_per_op"]


def rate(run):
    return run["throughput_ops"]


def median(runs, of):
    return statistics.median(of(run) for run in runs)


def span(runs, of):
    found = sorted(of(run) for run in runs)
    return f"{found[0]:.4g}..{found[-1]:.4g}"


def say(*parts):
    print(*parts, flush=True)


def pair(name, ours, theirs, columns, rival="redis"):
    """Medians of both, and ours over theirs."""
    for column, of in columns.items():
        a, b = median(ours, of), median(theirs, of)
        say(f"| {name} | {column} | {rival} {b:.4g} ({span(theirs, of)}) "
            f"| ours {a:.4g} ({span(ours, of)}) | {a / b if b else float('nan'):.2f} |")
    lost = [max(run.get("stolen", 0) for run in runs) for runs in (theirs, ours)]
    if max(lost) > 0.01:
        say(f"    the host kept up to {lost[0]:.0%} ({rival}) and {lost[1]:.0%} (ours) of the cores")


def beside_baseline(name, runs, columns):
    """`runs` are by program."""
    if ARGS.baseline:
        pair(name, runs[ANNULUS], runs[ARGS.baseline], columns, rival="baseline")


def alternate(name, load, our_options, their_options, columns, preload):
    """The servers in turn, each run on a new one: with all the keys, or empty."""
    ours, theirs = {program: [] for program in builds()}, []
    fill = ["--workload", "put", "--keys", str(KEYS), "--preload", "--ops", "1", "--depth", "16"]
    for _ in range(ARGS.runs):
        with redis(*their_options) as server:
            if preload:
                bench(*THEIRS, *fill)
            theirs.append(bench(*THEIRS, *load, server=server))
        for program, runs in ours.items():
            with annulus(*our_options, program=program) as server:
                if preload:
                    bench(*OURS, *fill)
                runs.append(bench(*OURS, *load, server=server))
    pair(name, ours[ANNULUS], theirs, columns)
    beside_baseline(name, ours, columns)


def load(workload, conns, depth, *more):
    return ["--workload", workload, "--keys", str(KEYS), "--value-size", "100", "--conns",
            str(conns), "--depth", str(depth), "--duration", f"{ARGS.seconds}s", *more]


def section_get():
    for depth in (1, 16):
        alternate(f"GET, 50 connections, depth {depth}", load("get", 50, depth),
                  ["--durability", "periodic"], ["--appendonly", "no"],
                  {"CPU us": cpu, "ops/s": rate}, preload=True)


# New keys take memory and make the index grow; overwrites do not.
FILLS = {"empty": False, "filled": True}


def section_periodic():
    for depth, fill in ((1, "empty"), (16, "empty"), (16, "filled")):
        alternate(f"PUT periodic, 50 connections, depth {depth}, {fill}", load("put", 50, depth),
                  ["--durability", "periodic"], ["--appendonly", "yes", "--appendfsync", "everysec"],
                  {"CPU us": cpu, "ops/s": rate, "errors": lambda run: run["errors"] + 1},
                  preload=FILLS[fill])


def section_sync():
    for conns, fill in ((1, "empty"), (50, "empty"), (50, "filled")):
        alternate(f"PUT sync, {conns} connections, {fill}", load("put", conns, 1), [],
                  ["--appendonly", "yes", "--appendfsync", "always"],
                  {"CPU us": cpu, "ops/s": rate, "p50 us": p50}, preload=FILLS[fill])


def section_resp():
    def ask(server, port, test, pipeline, count):
        began, before, lost = time.monotonic(), server.cpu_seconds(), stolen_seconds()
        subprocess.run(["taskset", "-c", "1", "redis-benchmark", "-p", str(port), "-q", "-c", "50",
                        "-r", str(KEYS), "-d", "100", "-t", test, "-P", str(pipeline),
                        "-n", str(count)], check=True, capture_output=True, timeout=300)
        seconds = time.monotonic() - began
        return {"server": {"cpu_us_per_op": (server.cpu_seconds() - before) / count * 1e6},
                "throughput_ops": count / seconds,
                "stolen": (stolen_seconds() - lost) / seconds}

    kinds = {"everysec": "periodic", "always": "sync"}
    for fsync, durability in kinds.items():
        tests = [("get", 1, 200_000), ("get", 16, 1_500_000), ("get", 100, 3_000_000),
                 ("set", 1, 200_000), ("set", 16, 1_000_000), ("incr", 16, 600_000)]
        if fsync == "always":
            tests = [("set", 1, 200_000)]
        with redis("--appendonly", "yes", "--appendfsync", fsync) as theirs, \
                annulus("--durability", durability, "--redis-listen", "127.0.0.1:7804") as ours:
            for server, port in ((theirs, 7800), (ours, 7804)):
                ask(server, port, "set", 32, 1_500_000)
            for test, pipeline, count in tests:
                runs = [(ask(theirs, 7800, test, pipeline, count),
                         ask(ours, 7804, test, pipeline, count)) for _ in range(ARGS.runs)]
                pair(f"{test.upper()} {durability}, -P {pipeline}", [run[1] for run in runs],
                     [run[0] for run in runs], {"CPU us": cpu, "ops/s": rate})


def section_rtt():
    alternate("GET, 1 connection, client spins", load("get", 1, 1, "--spin"),
              ["--durability", "periodic"], ["--appendonly", "no"],
              {"p50 us": lambda run: run["latency_us"]["p50"]}, preload=True)


def embed(phase, *options):
    """A phase of the engine in process, and of RocksDB."""
    results = []
    if ARGS.keys:
        options += ("--keys", str(ARGS.keys))
    for command in ([BENCH, "embed", phase, "--dir", str(ARGS.dir / "embed-ours"), *options],
                    ["taskset", "-c", "0", RIVALS, phase, "--dir", str(ARGS.dir / "embed-theirs"),
                     *options]):
        if "embed" in command:
            command += ["--core", "0"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=900)
        if done.returncode:
            sys.exit(f"{' '.join(command)}: {done.stderr[-2000:]}")
        results.append(json.loads(done.stdout.strip().splitlines()[-1]))
    return results


def fields(name, runs, names):
    for field in names:
        def of(run, field=field):
            for part in field.split("."):
                run = run[part]
            return run
        pair(name, [ours for ours, _ in runs], [theirs for _, theirs in runs], {field: of},
             rival="RocksDB")


def section_engine():
    fresh("embed-ours"), fresh("embed-theirs")
    fields("load 5 GiB", [embed("load")],
           ["ops_per_second", "cpu_us_per_op", "write_amplification", "space"])
    for phase in ("get", "absent"):
        runs = [embed(phase, "--inflight", "32", "--seconds", "5") for _ in range(ARGS.runs)]
        fields(f"{phase}, 32 in flight", runs,
               ["ops_per_second", "cpu_us_per_op", "device_reads_per_op"])
    runs = [embed("sync", "--inflight", "32", "--seconds", "3") for _ in range(ARGS.runs)]
    fields("durable puts, 32 writers", runs, ["ops_per_second", "cpu_us_per_op"])


def section_overwrite():
    """After `engine`: on its data."""
    runs = [embed("overwrite") for _ in range(min(ARGS.runs, 3))]
    fields("overwrite 2.5 GB", runs,
           ["ops_per_second", "write_amplification", "space", "put_latency_us.max",
            "get_latency_from_due_us.p50", "get_latency_from_due_us.p99", "get_latency_from_due_us.max"])


def section_tcp():
    """5 GiB behind a server of one core, against RocksDB in process (after `engine`)."""
    path = fresh("annulus-tcp")
    big = ["--keys", "5000000", "--value-size", "1024"]
    # Of the load's keys, as many blocks in memory as RocksDB's 256 MiB.
    with annulus("--cache-size", "256MiB", "--memtable-size", "64MiB", "--compression", "none",
                 "--durability", "periodic", keep=path) as server:
        bench(*OURS, "--workload", "put", *big, "--preload", "--ops", "1", "--depth", "16",
              allowed=(0, 5))
        time.sleep(20)  # until compaction has settled
        for conns, depth in ((32, 1), (32, 4)):
            ours, theirs = [], []
            for _ in range(ARGS.runs):
                ours.append(bench(*OURS, "--workload", "get", *big, "--conns", str(conns),
                                  "--depth", str(depth), "--duration", f"{ARGS.seconds}s",
                                  "--admin", "127.0.0.1:7803", server=server))
                theirs.append(embed("get", "--inflight", "32", "--seconds", str(ARGS.seconds))[1])
            for column, of, other in (("GETs/s", rate, "ops_per_second"),
                                      ("CPU us", cpu, "cpu_us_per_op")):
                a, b = median(ours, of), statistics.median(run[other] for run in theirs)
                say(f"| GET over TCP, {conns} connections, depth {depth} | {column} "
                    f"| RocksDB in process {b:.4g} | ours {a:.4g} ({span(ours, of)}) | {a / b:.2f} |")
            reads = statistics.median(run["server"]["disk_reads_per_get"] for run in ours)
            say(f"| | device reads a GET | | ours {reads:.3f} | |")


def small(server, name, beside):
    """Latencies of small requests at a fixed rate, beside another load."""
    other = subprocess.Popen([BENCH, "run", "--json", *OURS, "--cores", "1", *beside], stdout=subprocess.DEVNULL,
                             stderr=subprocess.DEVNULL) if beside else None
    time.sleep(0.5)
    run = bench(*OURS, "--workload", "mixed", "--reads", "0.5", "--keys", "100000", "--conns", "8",
                "--rate", "5000", "--duration", f"{ARGS.seconds}s", server=server)
    if other:
        other.kill()
        other.wait()
    latency = run["latency_us"]
    say(f"| 5,000 small requests a second, {name} | p50 {latency['p50']:.0f} us "
        f"| p99 {latency['p99']:.0f} | p99.9 {latency['p999']:.0f} | max {latency['max']:.0f} |")


def section_values():
    large = ["--keys", "200", "--key-size", "17", "--value-size", "1000000", "--conns", "1",
             "--duration", "60s"]
    with annulus("--durability", "periodic", "--memory", "4GiB") as server:
        bench(*OURS, "--workload", "put", "--keys", "100000", "--preload", "--ops", "1")
        bench(*OURS, "--workload", "put", "--keys", "200", "--key-size", "17", "--value-size",
              "1000000", "--conns", "1", "--preload", "--ops", "1")
        for _ in range(ARGS.runs):
            small(server, "alone", None)
            small(server, "beside GETs of 1 MB", ["--workload", "get", *large])
            small(server, "beside PUTs of 1 MB, 100 a second",
                  ["--workload", "put", "--rate", "100", *large])


def dev(*options, program=None):
    return DevCluster(program or ANNULUS, fresh("dev") / "data", 7811, options)


def converged(cluster):
    """Waits until the nodes have fetched what they missed while a fill overran them."""
    wait_until("the nodes converge", cluster.is_repaired)


THREE = ["--addr", "127.0.0.1:7811,127.0.0.1:7821,127.0.0.1:7831"]
# Each request to the first replica of its key, as drivers send it while all is well.
TO_REPLICAS = [*THREE, "--replica-aware"]


def settle(seconds=2.0):
    time.sleep(seconds)


def section_cluster():
    """p99 of three nodes on two cores, N=3 W=2 R=2, against one node's."""
    shape = ["--keys", "100000", "--value-size", "100", "--conns", "16", "--depth", "1",
             "--duration", f"{ARGS.seconds}s"]
    fill = ["--workload", "put", "--keys", "100000", "--preload", "--ops", "1"]
    columns = {"p99 us": lambda run: run["latency_us"]["p99"], "p50 us": p50, "ops/s": rate}
    for workload in ("put", "get"):
        one, three = [], {program: [] for program in builds()}
        for _ in range(ARGS.runs):
            with Node(ANNULUS, fresh("one") / "data", [*PORTS, "--shards", "1"]):
                bench(*OURS, *fill, cores=None)
                one.append(bench(*OURS, "--workload", workload, *shape, cores=None))
            for program, runs in three.items():
                with dev(program=program) as cluster:
                    settle()
                    bench(*THREE, *fill, cores=None)
                    converged(cluster)
                    runs.append(bench(*THREE, "--workload", workload, *shape, "--w", "2", "--r", "2",
                                      cores=None))
        pair(f"{workload}, 16 connections, three nodes against one", three[ANNULUS], one, columns,
             rival="one node")
        beside_baseline(f"{workload}, 16 connections, three nodes", three, columns)


def costs_of_three(program):
    """CPU time of all nodes of one cluster, by work."""
    with dev("--durability", "periodic", program=program) as cluster:
        settle()
        bench(*THREE, "--workload", "put", "--keys", str(KEYS), "--preload", "--ops", "1")
        converged(cluster)
        # The nodes merge the tables of the fill.
        settle(15)
        before = cluster.cpu_seconds()
        settle(15)
        costs = {"idle, % of a core": (cluster.cpu_seconds() - before) / 15 * 100}
        # Until the caches have every block.
        bench(*THREE, *load("get", 50, 16), "--r", "all", cores=None)
        for workload in ("get", "put"):
            for depth in (1, 16):
                before = cluster.cpu_seconds()
                run = bench(*THREE, *load(workload, 50, depth), "--r", "2", "--w", "2", cores=None)
                cost = (cluster.cpu_seconds() - before) / run["ops"] * 1e6
                costs[f"{workload}, 50 connections, depth {depth}, us"] = cost
        return costs


def section_three():
    """CPU time of all nodes for a request, and without requests: N=3 W=2 R=2."""
    runs = {program: [] for program in builds()}
    for _ in range(ARGS.runs):
        for program, costs in runs.items():
            costs.append(costs_of_three(program))
    columns = {work: operator.itemgetter(work) for work in runs[ANNULUS][0]}
    for work, of in columns.items():
        say(f"| CPU of three nodes | {work} | {median(runs[ANNULUS], of):.3g} ({span(runs[ANNULUS], of)}) |")
    beside_baseline("CPU of three nodes", runs, columns)


def section_n1():
    """CPU per operation of a namespace with one copy: in a cluster of one against a plain shard."""
    for workload in ("get", "put"):
        plain, member = [], []
        for _ in range(ARGS.runs):
            with annulus("--durability", "periodic") as server:
                bench(*OURS, "--workload", "put", "--keys", "100000", "--preload", "--ops", "1")
                plain.append(bench(*OURS, *load(workload, 50, 1)[:2], "--keys", "100000",
                                   *load(workload, 50, 1)[4:], server=server))
            with annulus("--durability", "periodic", "--join", "127.0.0.1:7802") as server:
                bench(*OURS, "--workload", "put", "--keys", "100000", "--preload", "--ops", "1")
                member.append(bench(*OURS, *load(workload, 50, 1)[:2], "--keys", "100000",
                                    *load(workload, 50, 1)[4:], server=server))
        pair(f"{workload}, N=1 in a cluster", member, plain, {"CPU us": cpu}, rival="plain shard")


def p50(run):
    return run["latency_us"]["p50"]


def create_both_modes():
    """Makes the namespaces `lww` and `linear`, as soon as all members have met."""
    for name, mode in (("lww", "lww"), ("linear", "linearizable")):
        create = [ANNULUS, "ns", "create", name, "--mode", mode, "--addr", "127.0.0.1:7811"]
        wait_until(f"`{name}` is created", lambda: subprocess.run(create, capture_output=True).returncode == 0, 10)
    settle()


def section_linear():
    """Latency of linearizable gets and puts against a quorum's, one connection and 16."""
    fill = ["--workload", "put", "--keys", "20000", "--preload", "--ops", "1"]
    runs = {}
    for _ in range(ARGS.runs):
        with dev() as cluster:
            settle()
            create_both_modes()
            for namespace in ("lww", "linear"):
                bench(*TO_REPLICAS, *fill, "--ns", namespace, cores=None)
            converged(cluster)
            cas = bench(*TO_REPLICAS, "--workload", "cas", "--keys", "20000", "--conns", "1", "--ns", "linear",
                        "--duration", f"{ARGS.seconds}s", cores=None)
            runs.setdefault("cas", []).append(cas)
            for conns in (1, 16):
                for workload in ("get", "put"):
                    for namespace in ("lww", "linear"):
                        run = bench(*TO_REPLICAS, "--workload", workload, "--keys", "20000", "--conns",
                                    str(conns), "--ns", namespace, "--duration",
                                    f"{ARGS.seconds}s", cores=None)
                        runs.setdefault((workload, conns, namespace), []).append(run)
    for workload, conns in (("get", 1), ("put", 1), ("get", 16), ("put", 16)):
        pair(f"{workload}, {conns} connections, linearizable", runs[workload, conns, "linear"],
             runs[workload, conns, "lww"], {"p50 us": p50}, rival="a quorum's")
    pair("compare-and-set, 1 connection, linearizable", runs["cas"], runs["put", 1, "lww"],
         {"p50 us": lambda run: run["writes_us"]["p50"]}, rival="a quorum's put")


def section_join():
    """A node joins three that hold 1.3 GiB each, at half the peak: it takes 1 GiB."""
    shape = ["--workload", "mixed", "--reads", "0.5", "--keys", "1250000", "--value-size", "1024",
             "--conns", "16"]
    with dev() as server:
        data = server.directory
        keeper = [ANNULUS, "dev", "--data-dir", data, "--base-port", "7811"]
        settle()
        bench(*THREE, *shape, "--depth", "8", "--preload", "--ops", "1", cores=None, allowed=(0, 5))
        converged(server)
        half = str(int(rate(bench(*THREE, *shape, "--duration", "5s", cores=None)) / 2))
        for part in ("before", "during", "after"):
            joining = subprocess.Popen([*keeper, "--add"]) if part == "during" else None
            runs, began = [], time.monotonic()
            while not runs or (joining and not is_settled()):
                runs.append(bench(*THREE, *shape, "--rate", half, "--depth", "16", "--duration",
                                  "10s", cores=None, allowed=(0, 4, 5)))
                if time.monotonic() - began > 900:
                    sys.exit("the node does not get its share")
            if joining:
                joining.wait()
            worst = max(run["latency_us"]["p99"] for run in runs)
            say(f"| {half} a second, {part} the join | p99 of the worst 10 s {worst / 1000:.1f} ms, "
                f"median {median(runs, lambda run: run['latency_us']['p99']) / 1000:.1f} | errors "
                f"{sum(run['errors'] for run in runs)} of {sum(run['ops'] for run in runs)} "
                f"| {time.monotonic() - began:.0f} s |",
                *(reason for run in runs for reason in run.get("reasons", ())))


def is_settled():
    done = subprocess.run([ANNULUS, "status", "--addr", "127.0.0.1:7811", "--json"],
                          capture_output=True, text=True)
    status = json.loads(done.stdout or "{}")
    return status.get("partitions_left") == 0 and len(status["nodes"]) == 4


@contextlib.contextmanager
def etcd():
    path = fresh("etcd")
    members = ",".join(f"n{i}=http://127.0.0.1:784{i}" for i in (1, 2, 3))

    def member(i):
        client = f"http://127.0.0.1:785{i}"
        return Server(
            ["etcd", "--name", f"n{i}", "--data-dir", str(path / f"{i}"), "--log-level", "error",
             "--listen-client-urls", client, "--advertise-client-urls", client,
             "--listen-peer-urls", f"http://127.0.0.1:784{i}", "--initial-advertise-peer-urls",
             f"http://127.0.0.1:784{i}", "--initial-cluster", members, "--initial-cluster-state",
             "new"], path / f"{i}.log")

    with member(1) as first, member(2) as second, member(3) as third:
        yield first, second, third


def section_etcd():
    """Durable puts of 50 clients: a quorum's and linearizable ones, against etcd."""
    ours, strict, theirs = [], [], []
    for _ in range(ARGS.runs):
        with etcd() as servers:
            time.sleep(5)
            pids = ",".join(str(server.pid) for server in servers)
            done = subprocess.run([ARGS.etcdload, ",".join(f"http://127.0.0.1:785{i}" for i in (1, 2, 3)),
                                   "50", str(ARGS.seconds), "100", "put", pids],
                                  capture_output=True, text=True, timeout=120)
        say("    etcd:", done.stdout.strip(), done.stderr.strip()[-300:])
        theirs.append(done.stdout)
        with dev():
            settle()
            create_both_modes()
            for namespace, runs in (("lww", ours), ("linear", strict)):
                runs.append(bench(*TO_REPLICAS, "--workload", "put", "--keys", "100000", "--value-size",
                                  "100", "--conns", "50", "--ns", namespace, "--duration",
                                  f"{ARGS.seconds}s", cores=None))
    for name, runs in (("a quorum's", ours), ("linearizable", strict)):
        say(f"| PUT sync, {name}, 50 connections | ops/s | | ours {median(runs, rate):.0f} "
            f"({span(runs, rate)}) p50 {median(runs, p50):.0f} us | |")


def section_kill():
    """p99 at half the peak while one of three nodes is killed and returns."""
    shape = ["--workload", "mixed", "--reads", "0.5", "--keys", "100000", "--conns", "16"]
    with dev() as server:
        data = server.directory
        settle()
        bench(*THREE, "--workload", "put", "--keys", "100000", "--preload", "--ops", "1", cores=None)
        peak = rate(bench(*THREE, *shape, "--duration", "3s", cores=None))
        say(f"    peak {peak:.0f} ops/s")
        for part in ("quiet", "killed", "away", "returns"):
            run = subprocess.Popen(
                [BENCH, "run", "--json", *THREE[:1], "127.0.0.1:7811,127.0.0.1:7821", *shape,
                 "--depth", "16", "--rate", str(int(peak / 2)), "--duration", "8s"],
                stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
            if part == "killed":
                time.sleep(2)
                os.kill(int(open(f"{data}/node-3.pid").read()), signal.SIGKILL)
            if part == "returns":
                time.sleep(2)
                subprocess.run([ANNULUS, "dev", "--data-dir", data, "--base-port", "7811",
                                "--start", "3"], check=True, stdout=subprocess.DEVNULL)
            found = json.loads(run.communicate(timeout=60)[0].strip().splitlines()[-1])
            latency = found["latency_us"]
            say(f"| half the peak, one of three {part} | p99 {latency['p99'] / 1000:.2f} ms "
                f"| p99.9 {latency['p999'] / 1000:.2f} | max {latency['max'] / 1000:.1f} "
                f"| errors {found['errors']} of {found['ops']} |")


def section_catchup():
    """A node comes back after 60 s of missed writes at 5,000 a second."""
    shape = ["--workload", "put", "--keys", "1000000", "--conns", "16", "--depth", "16", "--rate",
             "5000"]
    two = ["--addr", "127.0.0.1:7811,127.0.0.1:7821"]
    with dev() as server:
        data = server.directory
        settle()
        quiet = bench(*two, *shape, "--duration", "8s", cores=None)
        subprocess.run([ANNULUS, "dev", "--data-dir", data, "--base-port", "7811", "--stop", "3"],
                       check=True, stdout=subprocess.DEVNULL)
        bench(*two, *shape, "--duration", "60s", "--seed", "2", cores=None, allowed=(0, 5))
        subprocess.run([ANNULUS, "dev", "--data-dir", data, "--base-port", "7811", "--start", "3"],
                       check=True, stdout=subprocess.DEVNULL)
        began = time.monotonic()
        load = subprocess.Popen([BENCH, "run", "--json", *two, *shape, "--duration", "30s",
                                 "--seed", "3"], stdout=subprocess.PIPE, text=True,
                                stderr=subprocess.DEVNULL)
        caught = None
        while time.monotonic() - began < 90 and caught is None:
            status = json.loads(subprocess.run(
                [ANNULUS, "status", "--addr", "127.0.0.1:7831", "--json"],
                capture_output=True, text=True).stdout or "{}")
            rows = status.get("nodes", [])
            own = [row for row in rows if str(row.get("address", "")).endswith(":7831")
                   or row.get("self")]
            lag = own[0].get("as_of_lag_ms") if own else None
            if lag is not None and lag < 4000:
                caught = time.monotonic() - began
            time.sleep(0.2)
        found = json.loads(load.communicate(timeout=120)[0].strip().splitlines()[-1])
        a, b = found["latency_us"]["p99"], quiet["latency_us"]["p99"]
        say(f"| back after 60 s of 5,000 missed writes a second | caught up after "
            f"{caught if caught is None else round(caught, 1)} s | p99 meanwhile {a:.0f} us, quiet "
            f"{b:.0f} us | {a / b:.2f} |")


def overload(name, options, peak_options, where, server, cores):
    """Answers in time at multiples of the peak, as a part of it."""
    shape = ["--keys", "50000", *options]
    peak = rate(bench(*where, *shape, *peak_options, "--duration", f"{ARGS.seconds}s",
                      server=server, cores=cores))
    say(f"    {name}: peak {peak:.0f} a second")
    for times in (0.8, 1, 2, 10, 0.8):
        run = bench(*where, *shape, "--depth", "2048", "--deadline", "100ms", "--rate",
                    str(int(peak * times)), "--duration", f"{ARGS.seconds}s", server=server,
                    cores=cores, allowed=(0, 4, 5))
        good = run["goodput_ops"] / peak
        say(f"| {name}, {times} x | in time {good:.2f} "
            f"| p99 {run['latency_us']['p99'] / 1000:.0f} ms | {run.get('reasons', {})} |")


def section_backup():
    """What a backup does to clients, what the next one copies, and how fast a restore is."""
    keys = 150_000
    values = ["--keys", str(keys), "--value-size", "4000", "--conns", "20"]
    mix = ["--workload", "mixed", "--reads", "0.9", *values]
    target = fresh("backups") / "target"

    def tool(verb, port, *options):
        began = time.monotonic()
        done = subprocess.run([ANNULUS, verb, str(target), "--addr", f"127.0.0.1:{port}", "--json",
                               *options], check=True, capture_output=True, text=True, timeout=600)
        return json.loads(done.stdout) | {"seconds": time.monotonic() - began}

    def clients(name, half):
        latency = bench(*THREE, *mix, "--rate", half, "--duration", "10s", cores=None)["latency_us"]
        say(f"| half the peak, {name} | p50 {latency['p50']:.0f} us | p99 {latency['p99']:.0f} |")

    with dev("--memory", "2GiB") as cluster:
        bench(*THREE, "--workload", "put", *values, "--preload", "--ops", "1", cores=None)
        converged(cluster)
        half = str(int(rate(bench(*THREE, *mix, "--duration", "6s", cores=None)) / 2))
        clients("no backup", half)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            made = pool.submit(tool, "backup", 7811)
            time.sleep(1)
            clients("beside a backup", half)
            made.result()
        clients("after it", half)
        tool("backup", 7811)
        bench(*THREE, "--workload", "put", *values, "--ops", str(keys // 100), cores=None)
        again = tool("backup", 7811)
        say(f"| after 1 % of new data | copied {again['copied'] / again['bytes']:.1%} of {again['bytes']:,} B |")
    with annulus("--memory", "2GiB"):
        done = tool("restore", 7801)
        say(f"| restore into one node | {done['keys']:,} keys | {done['bytes'] / done['seconds'] / 1e6:.0f} MB/s |")


def section_overload():
    """Goodput at up to ten times the peak; deadline 100 ms."""
    fill = ["--workload", "put", "--keys", "50000", "--preload", "--ops", "1", "--depth", "16"]
    for name, options in (("scans", ["--workload", "e", "--conns", "50"]),
                          ("durable puts of 1,000 bytes",
                           ["--workload", "put", "--value-size", "1000", "--conns", "50"])):
        with annulus() as server:
            bench(*OURS, *fill)
            overload(name, options, ["--depth", "16"], OURS, server, "1")
    with dev() as server:
        settle()
        bench(*THREE, *fill, cores=None)
        overload("three nodes", ["--workload", "a", "--conns", "30"], ["--depth", "2"], THREE,
                 None, None)


SECTIONS = {name[8:]: run for name, run in globals().items() if name.startswith("section_")}


def main():
    for name in ARGS.sections:
        say(f"== {name} ({time.strftime('%H:%M:%S')}, load {os.getloadavg()[0]:.1f})")
        SECTIONS[name]()


if __name__ == "__main__":
    if sys.argv[1:2] == ["page"]:
        run_main(lambda: page.main(sys.argv[2:], BIN))
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sections", nargs="+", choices=sorted(SECTIONS), metavar="SECTION")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--dir", type=pathlib.Path, default=pathlib.Path("/tmp/annulus-figures"))
    parser.add_argument("--baseline", metavar="PROGRAM", help="another build of annulus")
    parser.add_argument("--etcdload", default="etcdload",
                        help="a program: ENDPOINTS CLIENTS SECONDS VALUE_SIZE put PIDS")
    parser.add_argument("--bin", type=pathlib.Path, default=BIN, help="directory of annulus and annulus-bench")
    parser.add_argument("--keys", type=int, help="for get, periodic, sync, rtt, resp, three, engine and overwrite")
    ARGS = parser.parse_args()
    ANNULUS, BENCH, KEYS = str(ARGS.bin / "annulus"), str(ARGS.bin / "annulus-bench"), ARGS.keys or KEYS
    run_main(main)
