"""Counts the traffic between three nodes that serve no data requests."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

from nodes import Lab
from operations import Size

# Each of three nodes sends to two others.
PAIRS = 6


def start_cluster(lab: Lab, shards: int) -> None:
    options = replace(Size(keys=0), shards=shards).options()
    lab.start(options)
    lab.join(options)
    lab.join(options)


def namespace_growth(lab: Lab) -> float:
    """The bytes for creating the last 40 of 400 namespaces, as a multiple of those for the second 40."""
    start_cluster(lab, shards=2)
    totals = []
    for number in range(1, 401):
        lab.annulus(lab.nodes[0], "ns", "create", f"{number:x>60}")
        if number in (40, 80, 360, 400):
            # Until the change has spread. A new connection also sends whole schemas in its first second.
            time.sleep(1)
            totals.append(lab.total("peer_received_bytes_total"))
    lab.remove_nodes()
    return (totals[3] - totals[2]) / (totals[1] - totals[0])


def idle_messages_per_shard(lab: Lab) -> float:
    """The messages per second that each further idle shard sends to each other node."""
    rates = []
    for shards in (3, 10):
        start_cluster(lab, shards)
        # The quietest interval, because the first ones contain the end of the join.
        rates.append(min(message_rate(lab) for _ in range(4)))
        lab.remove_nodes()
    return max(0, rates[1] - rates[0]) / (7 * PAIRS)


def message_rate(lab: Lab) -> float:
    began, before = time.monotonic(), lab.total("peer_messages_sent_total")
    time.sleep(3)
    return (lab.total("peer_messages_sent_total") - before) / (time.monotonic() - began)


# What is counted, how, and the limit.
CHECKS: list[tuple[str, Callable[[Lab], float], float]] = [
    # Whole schemas would cost six times as much.
    ("times the bytes for a namespace among six times as many", namespace_growth, 2),
    # Direct announcements and their replies would be two.
    ("messages/s of an idle shard to a node", idle_messages_per_shard, 0.7),
]
