#!/usr/bin/env python3
"""Deploys unmodified Lua libraries from Debian in one app, and runs the clients against Redis."""
import hashlib
import os
import pathlib
import shutil
import ssl
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, free_ports, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from self_signed import make_certificate  # noqa: E402

TIMEOUT = 60
LIBRARIES = [
    pathlib.Path("/usr/share/lua/5.1", name)
    for name in ("nginx", "redis.lua", "pl", "luassert", "say")
]
SCRIPT = """
require "moonkeeper".http.route("POST", "/run", function(request)
  local globals = setmetatable({ same = require "luassert".are.same }, { __index = _G })
  local ok, err = xpcall(assert(load(request.body, "=test", "t", globals)), debug.traceback)
  return { body = ok and "ok" or tostring(err) }
end)
"""


@unittest.skipUnless(
    shutil.which("redis-server") and all(path.exists() for path in LIBRARIES),
    "requires redis-server, lua-nginx-redis, lua-redis, lua-penlight and lua-luassert",
)
class Libraries(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cluster = cls.enterClassContext(Cluster(BINARY, n=1, election_ms=SHORT_ELECTION_MS))
        cls.node, directory = cluster.nodes[0], pathlib.Path(cluster.directory)
        cls.cert, key = make_certificate(directory, "localhost")
        (port, tls_port), unix = free_ports(2), directory / "redis.sock"
        cls.prelude = (
            f'local port, tls_port, unix, cert = {port}, {tls_port}, "{unix}", "{cls.cert}"'
        )
        redis = cls.enterClassContext(
            subprocess.Popen(
                [
                    "redis-server",
                    "--bind",
                    "127.0.0.1",
                    "--port",
                    str(port),
                    "--unixsocket",
                    unix,
                    "--save",
                    "",
                    "--requirepass",
                    "secret",
                    "--tls-port",
                    str(tls_port),
                    "--tls-cert-file",
                    cls.cert,
                    "--tls-key-file",
                    key,
                    "--tls-auth-clients",
                    "no",
                ],
                cwd=directory,
                stdout=subprocess.DEVNULL,
            )
        )
        cls.addClassCleanup(redis.kill)
        rocks = directory / "app/lua_modules/share/lua/5.4"
        rocks.mkdir(parents=True)
        for path in LIBRARIES:
            (rocks / path.name).symlink_to(path)
        (directory / "app/main.lua").write_text(SCRIPT)
        cluster.wait_settled(TIMEOUT)
        done = moonkeeper(
            "apps",
            "deploy",
            "app",
            directory / "app",
            "--trial",
            "0",
            "--timeout",
            "30s",
            env={"MOONKEEPER_DATA_DIR": cls.node.data},
            timeout=TIMEOUT,
        )
        assert done.returncode == 0 and "warning" not in done.stderr, done.stderr
        wait_until(unix.exists, TIMEOUT, "Redis")

    def run_lua(self, source):
        body = self.node.http_request(
            "POST", "/run", self.prelude + 'local ngx = require "ngx"' + source
        )[1]
        self.assertEqual(body, "ok", body)

    def test_lua_resty_redis(self):
        self.run_lua(
            """
            for _, address in ipairs { { "127.0.0.1", port }, { "unix:" .. unix, { pool = "p" } } } do
              local redis, large = require "nginx.redis":new(), ("\\r\\n"):rep(1 << 20)
              assert(redis:connect(unpack(address)))
              assert(redis:auth "secret")
              redis:init_pipeline()
              redis:hmset("hash", { large = large })
              redis:hmget("hash", "large", "missing")
              same({ "OK", { large, ngx.null } }, redis:commit_pipeline())
              assert(redis:set_keepalive())
            end"""
        )

    def test_redis_lua(self):
        self.run_lua(
            """
            for _, url in ipairs { "redis://127.0.0.1:" .. port .. "?timeout=60", "unix://" .. unix } do
              local redis = require "redis".connect(url)
              redis:auth "secret"
              same({ true, 2 }, (redis:transaction(function(t) t:set("n", 1) t:incr "n" end)))
              redis:quit()
            end"""
        )

    def test_tls_verifies_on_request_and_provides_the_certificate(self):
        digest = hashlib.sha256(
            ssl.PEM_cert_to_DER_cert(pathlib.Path(self.cert).read_text())
        ).hexdigest()
        self.run_lua(
            """
            local function wrap(params)
              return require "ssl".wrap(require "socket".connect("localhost", tls_port), params)
            end
            same(false, (wrap { verify = { "peer" } }:dohandshake()))
            same(nil, (ngx.socket.connect("localhost", tls_port):sslhandshake(nil, nil, true)))
            assert(ngx.socket.connect("localhost", tls_port):sslhandshake())
            assert(wrap { verify = "none", cafile = cert }:dohandshake())
            local tls = wrap { verify = "peer", cafile = cert }
            assert(tls:dohandshake())
            assert(require "redis".connect { socket = tls }:auth "secret")
            local peer = tls:getpeercertificate()
            same("%s", require "openssl.x509".new(peer:pem()):digest(peer:getsignaturename()))"""
            % digest
        )

    def test_penlight_and_luassert(self):
        modules = " ".join(
            path.stem for path in LIBRARIES[2].glob("*.lua") if path.stem not in ("init", "strict")
        )
        self.run_lua(
            """
            for name in ("%s"):gmatch "%%S+" do require("pl." .. name) end
            local pl, check = require "pl.import_into"(), require "luassert"
            same({ a = { 1 } }, pl.pretty.read(pl.pretty.write { a = { 1 } }))
            same("b 1", (pl.template.substitute("$(name) $(1)", { name = pl.path.basename "a/b" })))
            same(3, pl.List { 1, 2, 3 }:pop())
            same("table", pl.types.type {})
            same(7, require "pl.compat".setfenv(function() return x end, { x = 7 })())
            local spy = require "luassert.spy".new(function() end)
            spy { 1 }
            check.spy(spy).was.called_with { 1 }
            check.error_matches(function() same({ print }, { 2 }) end, "Expected objects to be the same")"""
            % modules
        )


if __name__ == "__main__":
    main()
