"""What `Client.metrics` and `AsyncClient.metrics` return."""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Metrics:
    """The counters of a client since it has connected, or since the process was forked. Later releases may add fields.

    A request is an operation on one key, the part of a `_many` call that goes to one shard, a page or a command.
    """

    answered: int
    """Requests that were answered, even if with a false condition."""
    refused: int
    """Requests that have ended as refused."""
    not_started: int
    """Requests that have ended as not started."""
    may_be_applied: int
    """Requests that have ended as "may be applied"."""
    answered_time: float
    """The total time of the answered requests in seconds, except those of feeds and watches, which wait on purpose."""
    resends: int
    """Attempts after the first of a request: retries, failovers and hedges."""
    rate_limited: int
    """Attempts that a rate limit has refused."""
    connections_opened: int
    """Connections that were opened."""
    connect_failures: int
    """Failed attempts to connect to a known node."""
    connections: int
    """Connections that are in use now."""
    nodes_down: int
    """Nodes that count as unresponsive now."""
