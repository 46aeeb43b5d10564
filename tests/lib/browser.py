"""Controls one tab of a headless Chromium through the DevTools protocol on a pipe."""
import json
import os
import select
import shutil
import signal
import subprocess
import tempfile

TIMEOUT = 60
FLAGS = [
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-extensions",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--hide-scrollbars",
]


class Browser:
    """`errors` collects uncaught exceptions, console errors, security violations and responses with
    the status 404. `urls` collects the requested URLs."""

    def __enter__(self):
        self.profile = tempfile.mkdtemp(prefix="moonkeeper-browser-")
        self.errors, self.urls, self.received, self.last_id, self.session = [], [], b"", 0, None
        # Chromium reads commands from descriptor 3 and replies on 4. Its sandbox refuses to run as root.
        self.process = subprocess.Popen(
            [
                "sh",
                "-c",
                'exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null',
                "sh",
                *FLAGS,
                f"--user-data-dir={self.profile}",
                *(["--no-sandbox"] if os.getuid() == 0 else []),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            env={**os.environ, "HOME": self.profile, "TMPDIR": self.profile},
            start_new_session=True,
        )
        try:
            target = self.call("Target.createTarget", url="about:blank")["targetId"]
            self.session = self.call("Target.attachToTarget", targetId=target, flatten=True)[
                "sessionId"
            ]
            for domain in "Runtime", "Log", "Network":
                self.call(domain + ".enable")
            self.call("Emulation.setFocusEmulationEnabled", enabled=True)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        with self.process:
            os.killpg(self.process.pid, signal.SIGKILL)
        shutil.rmtree(self.profile, ignore_errors=True)

    def receive(self):
        while b"\0" not in self.received:
            assert select.select([self.process.stdout], [], [], TIMEOUT)[
                0
            ], "Chromium does not respond"
            chunk = self.process.stdout.read(1 << 20)
            assert chunk, "Chromium has exited"
            self.received += chunk
        message, self.received = self.received.split(b"\0", 1)
        return json.loads(message)

    def record(self, event, params):
        if event == "Network.requestWillBeSent":
            self.urls.append(params["request"]["url"])
        elif (
            event == "Runtime.exceptionThrown"
            or event == "Runtime.consoleAPICalled"
            and params["type"] == "error"
            or event == "Log.entryAdded"
            and params["entry"]["source"] == "security"
            or event == "Network.responseReceived"
            and params["response"]["status"] == 404
        ):
            self.errors.append(params)

    def call(self, method, **params):
        self.last_id += 1
        session = {"sessionId": self.session} if self.session else {}
        self.process.stdin.write(
            json.dumps({"id": self.last_id, "method": method, "params": params, **session}).encode()
            + b"\0"
        )
        while (message := self.receive()).get("id") != self.last_id:
            self.record(message.get("method"), message.get("params"))
        assert "error" not in message, (method, message)
        return message["result"]

    def evaluate(self, expression):
        reply = self.call(
            "Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True
        )
        assert "exceptionDetails" not in reply, (expression, reply)
        return reply["result"].get("value")

    def open(self, url):
        self.call("Page.navigate", url=url)

    def text(self, selector="body"):
        """Returns the visible text of the first matching element with normalized spaces, or ""."""
        return " ".join(
            self.evaluate(
                f"document.querySelector({json.dumps(selector)})?.innerText ?? ''"
            ).split()
        )

    def press(self, key):
        """Presses and releases "Enter" or "Tab"."""
        code = {"Enter": 13, "Tab": 9}[key]
        for kind in "keyDown", "keyUp":
            self.call(
                "Input.dispatchKeyEvent",
                type=kind,
                key=key,
                text=chr(code),
                windowsVirtualKeyCode=code,
            )

    def emulate(self, width, height, scheme="light"):
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=False,
        )
        self.call(
            "Emulation.setEmulatedMedia",
            features=[{"name": "prefers-color-scheme", "value": scheme}],
        )
