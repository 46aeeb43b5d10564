#!/usr/bin/env python3
"""Tests mk.net on real sockets: misbehaving servers, TLS, exhaustion, cancellation, leases and reloads."""
import json
import os
import queue
import resource
import socket
import ssl
import struct
import sys
import threading
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, reserve_port, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from self_signed import make_certificate  # noqa: E402

TIMEOUT = 60

# POST /NAME runs its body in a task of the app NAME and returns the results. An error becomes its text.
SCRIPT = """
local mk = require "moonkeeper"
local globals = setmetatable({ mk = mk, kept = mk.net.tcp() }, { __index = _G })
local function show(...)
  local results = mk.array { ... }
  for i = 1, select("#", ...) do
    if results[i] == nil then results[i] = mk.null end
    if type(results[i]) == "table" and results[i].code then results[i] = tostring(results[i]) end
  end
  return { body = mk.json.encode(results) }
end
mk.http.route("POST", mk.config.get "path", function(request)
  return show(select(2, pcall(assert(load(request.body, "=test", "t", globals)))))
end)
"""


def read_all(connection):
    """Returns the received bytes, and whether the connection was reset."""
    data = b""
    try:
        while chunk := connection.recv(1 << 16):
            data += chunk
    except ConnectionResetError:
        return data, True
    return data, False


def echo(connection):
    while chunk := connection.recv(1 << 16):
        connection.sendall(chunk)


class Sockets(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster(BINARY, n=1, election_ms=SHORT_ELECTION_MS)
        cls.node, cls.directory = cls.cluster.nodes[0], cls.cluster.directory
        script = os.path.join(cls.directory, "run.lua")
        with open(script, "w") as f:
            f.write(SCRIPT)
        cls.cluster.set_apps(
            ", ".join(
                f'{{ name = "{name}", script = "{script}", config = {{ path = "/{name}" }} }}'
                for name in ("app", "other")
            )
        )
        cls.cert, cls.key = make_certificate(cls.directory, "localhost")
        cls.enterClassContext(cls.cluster).wait_settled(TIMEOUT)

    def setUp(self):
        wait_until(
            lambda: self.node.status() and self.node.http_request("POST", "/app", "")[0] == 200,
            TIMEOUT,
            "the app",
        )
        wait_until(
            lambda: self.node.status() and self.node.http_request("POST", "/other", "")[0] == 200,
            TIMEOUT,
            "the app",
        )
        self.pid = self.node.node_pid()

    def tearDown(self):
        self.assertEqual(self.node.node_pid(), self.pid)
        self.assertEqual(self.lua("return 1", app="other"), [1])
        if failure(self)[0]:
            self.cluster.show_logs()

    def lua(self, source, app="app"):
        status, body = self.node.http_request("POST", "/" + app, source)
        self.assertEqual(status, 200, body)
        return json.loads(body)

    def listen(self, path=None, kind=socket.SOCK_STREAM, backlog=512):
        """Returns a socket and its address as a Lua string."""
        listener = self.enterContext(
            socket.socket(socket.AF_UNIX if path else socket.AF_INET, kind)
        )
        listener.settimeout(TIMEOUT)
        listener.bind(path or ("127.0.0.1", 0))
        if kind == socket.SOCK_STREAM:
            listener.listen(backlog)
        return listener, f'"unix:{path}"' if path else f'"localhost:{listener.getsockname()[1]}"'

    def accept(self, listener):
        connection = self.enterContext(listener.accept()[0])
        connection.settimeout(TIMEOUT)
        return connection

    def serve(self, handle, path=None):
        """Calls handle(connection) in a thread for each connection. Returns the address."""
        listener, address = self.listen(path)

        def run(connection):
            with connection:
                try:
                    handle(connection)
                except OSError:
                    pass  # The tests abort connections on purpose.

        def accept():
            try:
                while True:
                    threading.Thread(target=run, args=(listener.accept()[0],), daemon=True).start()
            except OSError:
                pass  # The test has ended.

        threading.Thread(target=accept, daemon=True).start()
        return address

    def tls_context(self):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.cert, self.key)
        return context

    def serve_tls(self, context, handle=echo):
        def wrap(connection):
            with context.wrap_socket(connection, server_side=True) as secure:
                handle(secure)

        return self.serve(wrap)

    def test_large_transfers_in_both_directions_at_once(self):
        tls = f'{{ tls = {{ ca_file = "{self.cert}" }}, max_bytes = 8 << 20 }}'
        for address, options in (
            (self.serve(echo), "{ max_bytes = 8 << 20 }"),
            (self.serve(echo, os.path.join(self.directory, "echo")), "{ max_bytes = 8 << 20 }"),
            (self.serve_tls(self.tls_context()), tls),
        ):
            self.assertEqual(
                self.lua(
                    f"""
                local s, data = assert(mk.net.connect({address}, {options})), ("0123456"):rep(1 << 20)
                local sender = mk.task.spawn(s.send, s, data)
                return s:receive(#data) == data, sender:join()"""
                ),
                [True, 7 << 20],
            )

    def test_refused_connections(self):
        self.assertRegex(
            self.lua(f'return mk.net.connect("127.0.0.1", {reserve_port()})')[1],
            r"^unreachable: cannot connect to 127.0.0.1:\d+: Connection refused",
        )
        self.assertIn(
            "No such file", self.lua('return mk.net.connect "unix:/nonexistent/socket"')[1]
        )
        self.assertRegex(
            self.lua('return mk.net.connect("unix:/" .. ("x"):rep(300))')[1],
            "^invalid: .* too long",
        )

    def test_half_closed_connections(self):
        received = queue.Queue()

        def greet(connection):
            connection.sendall(b"bye")
            connection.shutdown(socket.SHUT_WR)
            received.put(read_all(connection))

        self.assertEqual(
            self.lua(
                f'local s = mk.net.connect {self.serve(greet)} return s:receive "*a", s:send "still"'
            ),
            ["bye", 5],
        )
        self.assertEqual(received.get(timeout=TIMEOUT), (b"still", False))
        address = self.serve(lambda connection: connection.sendall(read_all(connection)[0].upper()))
        self.assertEqual(
            self.lua(
                f'local s = mk.net.connect {address} s:send "a" s:shutdown "send" return s:receive "*a"'
            ),
            ["A"],
        )

    def test_reset_is_not_taken_for_the_end_of_the_stream(self):
        def reset(connection):
            connection.recv(1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

        result = self.lua(
            f'local s = mk.net.connect {self.serve(reset)} s:send "a" return s:receive "*a"'
        )
        self.assertRegex(result[1], "^unreachable: cannot receive from .* reset")

    def blocked_calls(self):
        """Returns Lua code, by name, that blocks forever on the socket `s`."""
        _, silent = self.listen()
        full, unanswered = self.listen(backlog=0)
        self.enterContext(
            socket.create_connection(full.getsockname())
        )  # The kernel now drops further SYNs.
        prepare = f"assert(s:connect {silent})"
        return {
            "connect": ("", f"s:connect {unanswered}"),
            "start TLS": (prepare, "s:starttls { verify = false }"),
            "send": (prepare, 's:send(("x"):rep(16 << 20))'),
            "receive": (prepare, "s:receive()"),
        }

    def test_every_call_times_out(self):
        for name, (prepare, call) in self.blocked_calls().items():
            result = self.lua(
                f"local s = mk.net.tcp() {prepare} s:settimeout(50) "
                f"return select(2, {call}), s:is_connected()"
            )
            self.assertRegex(result[0], f"^timeout: cannot {name} ")
            self.assertEqual(result[1], name == "receive")

    def test_every_call_can_be_canceled(self):
        for name, (prepare, call) in self.blocked_calls().items():
            result = self.lua(
                f"local s = mk.net.tcp() {prepare} local _, err = mk.task.with_timeout(50, function() "
                f"{call} end) return err, s:is_connected()"
            )
            self.assertEqual(result, ["timeout: timed out after 50 ms", name == "receive"], name)

    def test_server_that_never_stops_sending(self):
        def flood(connection):
            while True:
                connection.sendall((b"x" * 99 + b"\n") * 1000)

        # A task that never yielded would not let the timer run, and would be killed.
        self.assertEqual(
            self.lua(
                f"""
            local s, ticks = mk.net.connect {self.serve(flood)}, 0
            local timer = mk.timer.every(1, function() ticks = ticks + 1 end)
            while ticks < 50 do assert(s:receive()) end
            timer:cancel()
            return select(2, s:receive "*a").code"""
            ),
            ["too_large"],
        )

    def test_datagrams(self):
        server, address = self.listen(kind=socket.SOCK_DGRAM)
        answer = threading.Thread(target=lambda: server.sendto(*server.recvfrom(1 << 16)))
        answer.start()
        self.assertEqual(
            self.lua(
                f'local s = mk.net.udp() s:connect {address} s:send(("x"):rep(60000)) '
                'return #s:receive(), select(2, s:send(("x"):rep(70000))).code'
            ),
            [60000, "too_large"],
        )
        answer.join()
        log, address = self.listen(os.path.join(self.directory, "log"), socket.SOCK_DGRAM)
        self.lua(f'local s = mk.net.udp() s:connect {address} s:send "" s:send "line"')
        self.assertEqual([log.recv(100), log.recv(100)], [b"", b"line"])

    def test_certificates_are_verified(self):
        names, context = [], self.tls_context()
        context.sni_callback = lambda _, name, __: names.append(name)
        address = self.serve_tls(context)
        other_cert, other_key = make_certificate(self.directory, "other")
        pipe = os.path.join(self.directory, "pipe")
        os.mkfifo(pipe)

        def ask(tls, to=address):
            return self.lua(
                f"""local s, err = mk.net.connect({to}, {{ tls = {tls} }})
                if s then s:send "hello\\n" end
                if s then return s:receive() end
                return nil, err"""
            )[:2][-1]

        trusted = f'ca_file = "{self.cert}"'
        self.assertEqual((ask(f"{{ {trusted} }}"), names), ("hello", ["localhost"]))
        self.assertEqual(ask("{ verify = false }"), "hello")
        self.assertRegex(
            ask("true"), "^unreachable: cannot verify the certificate of .* self-signed"
        )
        self.assertRegex(ask(f'{{ ca_file = "{other_cert}" }}'), "cannot verify")
        self.assertRegex(
            ask(f'{{ {trusted}, server_name = "other" }}'), "cannot verify .* hostname mismatch"
        )
        self.assertRegex(
            ask(f"{{ {trusted} }}", address.replace("localhost", "127.0.0.1")),
            "IP address mismatch",
        )
        self.assertRegex(
            ask(f'{{ ca_file = "{pipe}" }}'), "^invalid: cannot read ca_file .* not a regular file"
        )
        self.assertRegex(
            ask(f'{{ {trusted}, cert_file = "{other_cert}", key_file = "{self.key}" }}'),
            f"^invalid: cannot load key_file.*key_file {self.key}",
        )
        plain = self.serve(
            lambda connection: (connection.sendall(b"220 ready\r\n"), read_all(connection))
        )
        self.assertRegex(ask("true", plain), "does not use TLS")

        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(other_cert)
        self.assertRegex(ask(f"{{ {trusted} }}"), "^unreachable")
        self.assertEqual(
            ask(f'{{ {trusted}, cert_file = "{other_cert}", key_file = "{other_key}" }}'), "hello"
        )

    def test_tls_stream_without_close_notify_is_incomplete(self):
        def send(secure, is_complete):
            secure.sendall(b"all")
            if is_complete:
                secure.unwrap()

        for is_complete in True, False:
            address = self.serve_tls(
                self.tls_context(), lambda secure, c=is_complete: send(secure, c)
            )
            result = self.lua(
                f'return mk.net.connect({address}, {{ tls = {{ verify = false }} }}):receive "*a"'
            )
            self.assertEqual((result[0], result[-1]), ("all" if is_complete else None, "all"))

    def test_flood_of_session_tickets_ends_the_connection(self):
        context = self.tls_context()
        context.num_tickets = 200
        address = self.serve_tls(context, lambda secure: secure.sendall(b"line\n"))
        self.assertRegex(
            self.lua(
                f"return mk.net.connect({address}, {{ tls = {{ verify = false }} }}):receive()"
            )[1],
            "^unreachable: cannot receive",
        )

    def test_starttls(self):
        def upgrade(connection):
            connection.sendall(b"ready\n")
            with self.tls_context().wrap_socket(connection, server_side=True) as secure:
                secure.sendall(b"secret")

        self.assertEqual(
            self.lua(
                f"""local s = mk.net.connect {self.serve(upgrade)}
            return s:receive(), s:starttls {{ ca_file = "{self.cert}" }}, s:receive(6)"""
            ),
            ["ready", True, "secret"],
        )

    def test_app_at_its_limit_does_not_affect_another(self):
        _, address = self.listen()
        self.lua(
            f"""done = mk.task.event()
            local opened = mk.task.event()
            mk.timer.after(0, function()
              repeat _, refusal = mk.net.connect {address} until refusal
              opened:set()
              done:wait()
            end)
            opened:wait()"""
        )
        self.assertRegex(self.lua("return refusal")[0], "^busy: this app already has")
        self.assertEqual(
            self.lua(f"return mk.net.connect {address}:is_connected()", app="other"), [True]
        )
        self.lua("done:set()")

    def test_descriptor_exhaustion(self):
        listener, address = self.listen()
        limits = resource.prlimit(self.pid, resource.RLIMIT_NOFILE)
        self.addCleanup(resource.prlimit, self.pid, resource.RLIMIT_NOFILE, limits)

        def exhaust():
            connection = self.accept(listener)
            resource.prlimit(self.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
            connection.sendall(b"exhausted\n")
            connection.recv(1)
            resource.prlimit(self.pid, resource.RLIMIT_NOFILE, limits)
            connection.sendall(b"restored\n")

        thread = threading.Thread(target=exhaust)
        thread.start()
        result = self.lua(
            f"""local control = mk.net.connect {address}
            control:receive()
            local _, socket_error = mk.net.connect {address}
            local _, http_error = mk.http.get "http://127.0.0.1:{reserve_port()}/"
            control:send "x"
            control:receive()
            return socket_error, http_error ~= nil, mk.net.connect {address}:is_connected()"""
        )
        thread.join()
        self.assertRegex(result[0], "^busy: cannot connect to .* Too many open files")
        self.assertEqual(result[1:], [True, True])

    def fill(self, wrapper):
        """Starts a task that sends until its server's window is full. Returns the server's connection."""
        listener, address = self.listen()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        self.lua(
            f"""local sent = mk.task.event()
            mk.timer.after(0, function()
              holder = mk.task.spawn({wrapper}, function()
                assert(mk.net.connect {address}:send(("x"):rep(20000)))
                sent:set()
                mk.task.sleep(1e6)
              end)
              holder:join()
            end)
            sent:wait()"""
        )
        return self.accept(listener)

    def test_unacknowledged_data_is_discarded_only_under_a_lease(self):
        connection = self.fill('function(fn) mk.lock.with("job", fn) end')
        self.lua("holder:cancel() holder:join()")
        data, was_reset = read_all(connection)
        self.assertTrue(was_reset and len(data) < 20000, len(data))

        connection = self.fill("function(fn) fn() end")
        self.lua("holder:cancel() holder:join()")
        self.assertEqual(read_all(connection), (b"x" * 20000, False))

    def test_lock_is_released_only_when_its_data_is_delivered_or_discarded(self):
        listener, address = self.listen()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        self.lua(
            f'mk.lock.with("slow", {{ ttl_ms = 1000 }}, function() mk.net.connect {address}:send(("x"):rep(20000)) end)'
        )
        data, was_reset = read_all(self.accept(listener))
        self.assertTrue(was_reset and len(data) < 20000, len(data))

    def test_sockets_that_the_peer_has_reset_do_not_count_toward_the_limit(self):
        self.assertEqual(
            self.lua(
                f"""for _ = 1, 300 do
              local s <close> = assert(mk.net.connect {self.serve(lambda connection: None)})
              s:receive "*a"
              s:send "QUIT"
            end"""
            ),
            [],
        )

    def test_close_delivers_the_data_despite_unread_input(self):
        listener, address = self.listen()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        self.lua(f"assert(kept:connect {address})")
        connection = self.accept(listener)
        connection.sendall(b"greeting")
        self.lua('kept:send(("x"):rep(20000)) kept:close()')
        self.assertEqual(read_all(connection), (b"x" * 20000, False))

    def test_unacknowledged_data_is_discarded_when_the_node_is_killed(self):
        connection = self.fill('function(fn) mk.lock.with("killed", fn) end')
        self.node.kill()
        self.node.start()
        self.setUp()
        data, was_reset = read_all(connection)
        self.assertTrue(was_reset and len(data) < 20000, len(data))

    def test_send_that_a_shutdown_interrupts_is_not_taken_for_complete(self):
        listener, address = self.listen()
        self.lua(
            f'mk.timer.after(0, function() mk.net.connect({address}, {{ timeout_ms = 600000 }}):send(("x"):rep(16 << 20)) end)'
        )
        connection = self.accept(listener)
        self.assertEqual(connection.recv(1), b"x")
        self.assertEqual(self.node.stop(), 0)
        self.node.start()
        self.setUp()
        self.assertTrue(read_all(connection)[1])

    def test_reload_closes_the_sockets_of_the_app(self):
        listener, address = self.listen()
        self.lua(f"assert(kept:connect {address}) mk.timer.after(0, function() kept:receive() end)")
        idle = self.accept(listener)
        done = moonkeeper(
            "apps",
            "reload",
            "--force",
            env={"MOONKEEPER_DATA_DIR": self.node.data},
            timeout=TIMEOUT,
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(read_all(idle), (b"", False))
        self.assertEqual(
            self.lua(f"return kept:is_connected(), kept:connect {address}"), [False, True]
        )


if __name__ == "__main__":
    main()
