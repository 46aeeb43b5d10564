"""Controls one tab of a headless Firefox through its protocol Marionette.

Firefox has no switch for all of its background traffic, so use it in a network namespace."""
import contextlib
import json
import os
import pathlib
import signal
import socket
import subprocess
import tempfile

from cluster import reserve_port, wait_until

TIMEOUT = 120
PREFERENCES = {
    "app.normandy.enabled": False,
    "app.update.disabledForTesting": True,
    "datareporting.policy.dataSubmissionEnabled": False,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "network.dns.disabled": True,
    "network.proxy.type": 0,
}


class Firefox:
    """`trusted` lists certificates in PEM format. With `accepts_any_certificate`, the browser acts like
    a user who adds an exception for each warning that permits one."""

    def __init__(self, trusted=(), accepts_any_certificate=False):
        self.trusted, self.accepts_any_certificate = trusted, accepts_any_certificate
        self.last_id = 0

    def create_profile(self, directory, port):
        preferences = {**PREFERENCES, "marionette.port": port}
        pathlib.Path(directory, "user.js").write_text(
            "".join(f'user_pref("{k}", {json.dumps(v)});\n' for k, v in preferences.items())
        )
        certutil = ["certutil", "-d", "sql:" + directory]
        subprocess.run([*certutil, "-N", "--empty-password"], check=True)
        for i, pem in enumerate(self.trusted):
            add = ["-A", "-a", "-n", f"trusted {i}", "-t", "C,,"]
            subprocess.run([*certutil, *add], input=pem, text=True, check=True)

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            profile = stack.enter_context(tempfile.TemporaryDirectory(prefix="moonkeeper-firefox-"))
            port = reserve_port()
            self.create_profile(profile, port)
            process = subprocess.Popen(
                ["firefox-esr", "--headless", "--marionette", "--no-remote", "--profile", profile],
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env={**os.environ, "HOME": profile, "TMPDIR": profile},
                start_new_session=True,
            )
            stack.enter_context(process)
            stack.callback(os.killpg, process.pid, signal.SIGKILL)

            def connect():
                with contextlib.suppress(ConnectionRefusedError):
                    return socket.create_connection(("127.0.0.1", port), TIMEOUT)

            connection = stack.enter_context(wait_until(connect, TIMEOUT, "Firefox to start"))
            self.stream = stack.enter_context(connection.makefile("rwb"))
            self.receive()  # the greeting
            self.call("NewSession", acceptInsecureCerts=self.accepts_any_certificate)
            self.cleanup = stack.pop_all()
        return self

    def __exit__(self, *_):
        self.cleanup.close()

    def receive(self):
        """Reads one message, which is "SIZE:JSON"."""
        size = b""
        while (byte := self.stream.read(1)) != b":":
            assert byte, "Firefox has exited"
            size += byte
        return json.loads(self.stream.read(int(size)))

    def call(self, command, **params):
        self.last_id += 1
        message = json.dumps([0, self.last_id, "WebDriver:" + command, params]).encode()
        self.stream.write(b"%d:%s" % (len(message), message))
        self.stream.flush()
        _, _, error, result = self.receive()
        assert error is None, (command, error)
        return result

    def open(self, url):
        """Loads a page from scratch. Fails if Firefox shows an error page instead."""
        for target in "about:blank", url:
            self.call("Navigate", url=target)

    def evaluate(self, expression):
        return self.call("ExecuteScript", script=f"return {expression}", args=[])["value"]

    def text(self, selector="body"):
        """Returns the visible text of the first matching element with normalized spaces, or ""."""
        text = self.evaluate(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''")
        return " ".join(text.split())
