"""An RPC client that retries and fails over to other nodes."""
import time

from msgpack_rpc import Client, RpcError

# Transient errors. Because outcome_unknown is included, commands need an idempotency key (`id`) to
# be applied only once.
RETRY = {"not_leader", "outcome_unknown", "timeout", "busy", "shutdown", "unreachable"}


class RetryingClient:
    """Retries each call until a node replies. Records the retry count and the last error."""

    def __init__(self, nodes, first=0):
        self.nodes, self.turn = nodes, first
        self.connection = None
        self.retries = 0
        self.last_error = None

    def call(self, method, *params, timeout=4.0):
        while True:
            try:
                if self.connection is None:
                    node = self.nodes[self.turn % len(self.nodes)]
                    self.connection = Client(node.address(), 1.0)
                return self.connection.call(method, *params, timeout=timeout)
            except RpcError as e:
                if e.code not in RETRY:
                    raise
                self.last_error = e
            except OSError as e:
                self.last_error = e
            self.close()
            self.retries += 1
            self.turn += 1
            time.sleep(0.002)

    def close(self):
        if self.connection is not None:
            self.connection.close()
            self.connection = None
