"""An append-only list workload that detects duplicated, lost and reordered writes.

Each write has an idempotency key (`id`) and is retried, on any node, until it is
acknowledged. The state machine rejects an item that is out of sequence for its client."""
import random
import threading

from cluster import wait_until
from msgpack_rpc import Client
from retrying_client import RetryingClient

MACHINE = """
return {
  name = "journal", version = 1,
  init = function(st) st.next = {}; st.order = {} end,
  apply = { add = function(st, a, meta)
    local expected = st.next[a.client] or 1
    if a.item ~= expected then
      error("client " .. a.client .. " wrote item " .. a.item .. " but " .. expected .. " was due")
    end
    st.next[a.client] = expected + 1
    st.order[#st.order + 1] = a.client .. ":" .. a.item
    return expected
  end },
  query = {
    next = function(st, a) return st.next[a.client] or 1 end,
    slice = function(st, a)
      local out = {}
      for i = a.from, a.to do out[#out + 1] = st.order[i] end
      return out
    end,
  },
}
"""


def load(node):
    client = Client(node.address(), 5.0)
    client.call("load", MACHINE, timeout=10.0)
    client.close()


class Writer(threading.Thread):
    def __init__(self, cluster, name, stop):
        super().__init__(daemon=True)
        self.cluster, self.client_name, self.stopping = cluster, name, stop
        self.acknowledged = 0
        self.retries = 0
        self.failure = None

    def write(self, item):
        """Appends an item, retrying until a node acknowledges it."""
        client = RetryingClient(self.cluster.nodes, random.randrange(len(self.cluster.nodes)))
        reply = client.call(
            "propose",
            "journal",
            "add",
            {"client": self.client_name, "item": item},
            {"idempotency_key": f"{self.client_name}-{item}", "timeout_ms": 2000},
        )
        self.retries += client.retries
        client.close()
        return reply

    def run(self):
        try:
            while not self.stopping.is_set():
                reply = self.write(self.acknowledged + 1)
                if reply != self.acknowledged + 1:
                    raise AssertionError(f"item {self.acknowledged + 1} returned {reply}")
                self.acknowledged += 1
        except Exception as e:  # reported by the main thread
            self.failure = e


def order_on(node):
    """Returns the node's copy of the list, using local reads."""
    client = Client(node.address(), 5.0)
    out, step = [], 2000
    while True:
        part = client.call(
            "query",
            "journal",
            "slice",
            {"from": len(out) + 1, "to": len(out) + step},
            {"read": "local"},
            timeout=10.0,
        )
        out += part or []
        if not part or len(part) < step:
            client.close()
            return out


def check(cluster, writers, seconds=30):
    """Checks that every acknowledged write appears exactly once, in the same order on all nodes.
    Returns the number of writes."""
    total = sum(w.acknowledged for w in writers)
    for node in cluster.nodes:
        wait_until(lambda: len(order_on(node)) >= total, seconds, f"{node.name} to catch up")
    orders = [order_on(node) for node in cluster.nodes]
    assert all(order == orders[0] for order in orders), "the nodes disagree about the order"
    for w in writers:
        items = [x for x in orders[0] if x.startswith(w.client_name + ":")]
        want = [f"{w.client_name}:{i + 1}" for i in range(w.acknowledged)]
        assert items[: len(want)] == want, f"{w.client_name}: acknowledged writes are missing"
        assert len(items) == len(set(items)), f"{w.client_name}: a write was applied twice"
    return total
