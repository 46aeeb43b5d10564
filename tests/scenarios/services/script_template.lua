-- bundled:template. explore/template.lua adds faults, and template_language.lua tests the notation.
local t = require "moonkeeper.test"
local Hosts = require "lib.template_hosts"
local wait_healthy = require "lib.wait_healthy"

t.requires "sim"

local PATH = Hosts.PATH

local function it(name, fn)
  t.it(name, fn, { timeout_ms = 600000 })
end

local function count_reloads(hosts)
  return #hosts.c:programs "reload"
end

local function read_mode(hosts)
  return hosts.c:node(1):eval("return mk.fs.stat(...).mode", PATH)
end

local function refusal(version, err)
  t.eq(version, nil)
  return err.message
end

it("a change reaches the file and the service", function()
  local hosts <close> = Hosts.new(nil, { n = 1 })
  t.ok(hosts:deploy())
  hosts:expect("a", { 1 })
  hosts:set "b"
  hosts:expect("b", { 1 })
  t.eq(hosts.c:programs("reload")[1].user, "root")
  t.eq(hosts.c:node(1):eval 'return mk.fs.list "/etc/web"', { "web.conf" })
end)

t.describe("rendering [slow]", function()
  it("follows the leader, the members, their labels and drains", function()
    local hosts <close> = Hosts.new(nil, { spares = 1 })
    local c = hosts.c
    c:transfer(1)
    t.ok(hosts:deploy {
      template = [[<%= node.id %> <%= leader.id %>:<% for _, m in ipairs(members) do
      %> <%= m.id .. (m.online and "" or "-down") .. (m.labels.web and "-web" or "")
      .. (m.draining and "-draining" or "") %><% end %>]],
    })
    hosts:expect("n1 n1: n1 n2 n3", { 1 })
    t.ok(c:transfer(2))
    hosts:expect("n1 n2: n1 n2 n3", { 1 })
    t.ok(c:set_labels(2, { "web" }))
    t.ok(c:drain(1))
    hosts:expect("n1 n2: n1-draining n2-web n3", { 1 })
    t.ok(c:add(4))
    hosts:expect("n4 n2: n1-draining n2-web n3 n4", { 4 })
    c:crash(3, { host = true })
    hosts:expect("n4 n2: n1-draining n2-web n3-down n4", { 4 })
    t.ok(c:remove(3))
    hosts:expect("n4 n2: n1-draining n2-web n4", { 4 })
  end)

  it("follows the holder of a singleton", function()
    local hosts <close> = Hosts.new()
    t.ok(hosts:deploy { template = '<%= (holder "worker/api" or { id = "none" }).id %>' })
    hosts:expect "none"
    hosts.c:program "api"
    t.ok(hosts.c:deploy("worker", "bundled:worker", {
      config = { workers = { { name = "api", argv = { "api" }, nodes = { "n2" } } } },
      trial_ms = 0,
    }))
    hosts:expect "n2"
  end)

  it("reads all prefixes at one revision", function()
    local hosts <close> = Hosts.new()
    t.ok(
      hosts:deploy { prefixes = { "x", "y" }, template = '<%= get "x" == get "y" %>', delay_ms = 0 }
    )
    hosts:expect "true"
    for i = 1, 200 do
      t.ok(
        hosts.c:propose(
          "kv",
          "txn",
          { ops = { { op = "set", key = "x", value = i }, { op = "set", key = "y", value = i } } }
        )
      )
    end
    hosts:expect "true"
    t.eq(hosts:list_exposed "false", {})
  end)

  it("merges changes that never pause, and does not fall behind", function()
    local hosts <close> = Hosts.new { delay_ms = 2000 }
    for i = 1, 100 do
      hosts:set(i)
      hosts.c:run_for(100)
      t.le(i - (tonumber(hosts.loaded[1]) or 0), 30)
    end
    t.le(count_reloads(hosts), 3 * 7)
    hosts:expect "100"
  end)

  it("causes no reload after restarts and deployments that change nothing", function()
    local hosts <close> = Hosts.new {}
    hosts:set "b"
    hosts:expect "b"
    for id = 1, 3 do
      hosts.c:crash(id, { host = true })
    end
    hosts.c:start()
    t.ok(hosts:deploy({ mode = "0600" }, 2000))
    t.eq(count_reloads(hosts), 6)
    t.eq(read_mode(hosts), "0600")
  end)

  it("waits until a restarted node knows which members are online", function()
    local hosts <close> = Hosts.new(nil, { n = 5 })
    local c = hosts.c
    c:transfer(2)
    c:crash(5, { host = true })
    t.ok(hosts:deploy {
      nodes = { "n1" },
      template = "<% for _, m in ipairs(members) do %><%= m.online and 1 or 0 %><% end %>",
    })
    hosts:expect("11110", { 1 })
    local reloads = count_reloads(hosts)
    for _, ids in ipairs { { 1 }, { 1, 2, 3, 4 } } do
      for _, id in ipairs(ids) do
        c:crash(id, { host = true })
      end
      c:run_for(5000)
      for _, id in ipairs(ids) do
        t.ok(c:restart(id))
      end
      c:run_for(8000)
      t.eq(count_reloads(hosts), reloads)
    end
    t.ok(hosts:deploy({}, 1000))
  end)

  it("keeps the last file without a quorum", function()
    local hosts <close> = Hosts.new {}
    hosts.c:isolate(1)
    hosts:set "b"
    hosts.c:run_for(70000)
    hosts:expect("a", { 1 })
    hosts.c:heal()
    hosts:expect("b", nil, 15000)
  end)

  it("replaces a file that was edited or deleted", function()
    local hosts <close> = Hosts.new {}
    hosts.c:run_for(5000)
    t.ok(hosts.c:node(1):write_file(PATH, "edited"))
    t.ok(hosts.c:node(2):write_file(PATH, false))
    hosts:expect("a", nil, 62000)
  end)

  it("happens only on the hosts that have the labels", function()
    local hosts <close> = Hosts.new()
    t.match(
      refusal(hosts:deploy({ labels = { "web" } }, 1000)),
      "no node may run the template for /etc/web"
    )
    t.ok(hosts.c:set_labels(1, { "web" }))
    t.ok(hosts:deploy({ labels = { "web" } }, 1000))
    t.ok(hosts.c:set_labels(2, { "web" }))
    hosts:expect("a", { 1, 2 })
    t.eq(hosts:list_exposed "a", { 1, 2 })
  end)

  it("serves 100 templates, and leaves the unchanged ones alone", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    local config = { templates = {} }
    for i = 1, 100 do
      config.templates[i] = Hosts.spec { destination = PATH .. i, serial = i % 2 == 0 }
    end
    t.ok(hosts.c:deploy("web", "bundled:template", { config = config, trial_ms = 1000 }))
    t.eq(count_reloads(hosts), 1)
    local function read_modified_ms()
      return hosts.c:node(1):eval("return mk.fs.stat(...).modified_ms", PATH .. 8)
    end
    local modified_ms = read_modified_ms()
    config.templates[7].template = "edited"
    t.ok(hosts.c:deploy("web", "bundled:template", { config = config, trial_ms = 1000 }))
    t.eq(count_reloads(hosts), 2)
    t.eq(hosts.c:node(1):read_file(PATH .. 7), "edited")
    t.eq(read_modified_ms(), modified_ms)
  end)
end)

t.describe("a failure [slow]", function()
  for _, case in ipairs {
    { "invalid", "the check command exited with code 1; for its output" },
    { "fatal", "the reload command exited with code 1; for its output" },
    { "hang", "the reload command did not finish within timeout_ms %(2000%)" },
    { { 1 }, "the template failed: line 1: cannot insert a table" },
  } do
    it("is reported after 10 s, and ends with a revert: " .. case[2], function()
      local hosts <close> = Hosts.new { timeout_ms = 2000 }
      hosts:set(case[1])
      hosts.c:run_for(9000)
      t.eq(hosts:problems(1), "")
      hosts.c:run_for(4000)
      t.match(hosts:problems(1), "^error: .*cannot update /etc/web/web.conf: " .. case[2])
      hosts:expect "a"
      hosts:set "a"
      wait_healthy(hosts.c, 6000)
      hosts:expect "a"
    end)
  end

  for _, value in ipairs { "b", "invalid" } do
    it("of the host before a reload is made up for if the value is then " .. value, function()
      local hosts <close> = Hosts.new {}
      hosts:set "b"
      local id = hosts.c:wait_action { call = "fs.write", subject = "web%.conf$" }.node
      hosts.c:crash(id, { host = true })
      t.eq({ hosts.c:node(id):read_file(PATH), hosts.loaded[id] }, { "b", "a" })
      hosts:set(value)
      t.ok(hosts.c:restart(id))
      hosts:expect("b", { id }, 10000)
    end)
  end

  it("of the host does not make a bad file the last good one", function()
    local hosts <close> = Hosts.new {}
    hosts:set "fatal"
    local id = hosts.c:wait_action { call = "reload", point = "effect" }.node
    hosts.c:crash(id, { host = true })
    t.ok(hosts.c:restart(id))
    hosts:expect("a", { id }, 10000)
  end)

  it("of a service is retried even if the value has been reverted", function()
    local hosts <close> = Hosts.new {}
    hosts.broken[1] = true
    hosts:set "b"
    hosts:expect("b", { 2, 3 })
    hosts:set "a"
    hosts.c:run_for(15000)
    t.match(hosts:problems(1), "reload command exited")
    hosts.broken[1] = false
    hosts:expect("a", nil, 12000)
  end)

  it("of a service is repaired with the last good file's own mode", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    t.ok(hosts:deploy({ check = false }, 1000))
    hosts.broken[1] = true
    hosts:set "b"
    hosts.c:run_for(3000)
    t.ok(hosts:deploy { template = "invalid", mode = "0666" })
    hosts.c:run_for(3000)
    hosts.broken[1] = false
    hosts:expect("a", { 1 }, 12000)
    t.eq(read_mode(hosts), "0644")
  end)

  it("of a service does not delay a new mode beyond its repair", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    t.ok(hosts:deploy({}, 1000))
    hosts.broken[1] = true
    hosts:set "b"
    hosts.c:run_for(3000)
    hosts:set "a"
    t.ok(hosts:deploy { mode = "0600" })
    hosts.c:run_for(3000)
    hosts.broken[1] = false
    hosts:expect("a", { 1 }, 12000)
    hosts.c:run_for(100)
    t.eq(read_mode(hosts), "0600")
  end)

  it("to replace the file is not followed by an attempt to restore it", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    t.ok(hosts:deploy({}, 1000))
    local modified_ms = hosts.c:node(1):eval("return mk.fs.stat(...).modified_ms", PATH)
    hosts.c:inject { fault = "file_error", call = "fs.write", subject = "web%.conf$" }
    hosts:set "b"
    hosts.c:wait_action { call = "fs.remove", subject = "undo$" }
    t.eq(hosts.c:node(1):eval("return mk.fs.stat(...).modified_ms", PATH), modified_ms)
    hosts:expect("b", { 1 })
  end)

  it("is retried at once only if the rendering has changed", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    t.ok(hosts:deploy({}, 1000))
    hosts:set "fatal"
    hosts.c:run_for(30000)
    local reloads = count_reloads(hosts)
    for i = 1, 60 do
      t.ok(hosts.c:propose("kv", "set", { key = "web/other", value = i }))
      hosts.c:run_for(500)
    end
    t.le(count_reloads(hosts) - reloads, 10) -- Each retry also reloads the last good file.
    hosts.c:wait_action { call = "fs.remove", subject = "undo$" }
    hosts:set "b"
    hosts:expect("b", { 1 }, 2000)
  end)

  it("of the host at any step of a second attempt does not lose the last good file", function()
    for _, subject in ipairs { "undo$", "web%.conf$" } do
      local hosts <close> = Hosts.new(nil, { n = 1 })
      local c = hosts.c
      t.ok(hosts:deploy({}, 1000))
      hosts:set "fatal"
      c:wait_action { call = "reload", point = "effect" }
      hosts:set "also fatal"
      c:crash(1, { host = true })
      t.ok(c:restart(1))
      c:wait_action { call = "fs.write", subject = subject }
      c:crash(1, { host = true })
      t.ok(c:restart(1))
      hosts:expect("a", { 1 }, 10000)
    end
  end)

  it("of the host during a first installation leaves no bad file", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    t.ok(hosts:deploy { template = '<%= get "web/later" %>' })
    t.ok(hosts.c:propose("kv", "set", { key = "web/later", value = "fatal" }))
    hosts.c:wait_action { call = "reload", point = "effect" }
    hosts.c:crash(1, { host = true })
    t.ok(hosts.c:restart(1))
    hosts.c:wait_action { call = "fs.remove", subject = "undo$" }
    t.eq(hosts.loaded[1], "(no file)")
  end)

  it("of the host does not change a mode that the settings leave open", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    t.ok(hosts:deploy({ mode = "0600" }, 1000))
    t.ok(hosts:deploy({ template = '<%= get "web/value" %>!' }, 1000))
    hosts:set "fatal"
    hosts.c:wait_action { call = "reload", point = "effect" }
    hosts.c:crash(1, { host = true })
    t.ok(hosts.c:restart(1))
    hosts:expect("a!", { 1 }, 10000)
    t.eq(read_mode(hosts), "0600")
  end)

  it("is overcome although the template loops during the backoff", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    hosts.c:allow_errors "CPU"
    local template = '<% while get "web/value" == "loop" do end %><%= get "web/value" %>'
    t.ok(hosts:deploy({ template = template }, 1000))
    hosts:set "fatal"
    hosts.c:run_for(30000)
    hosts.c:wait_action { call = "fs.remove", subject = "undo$" }
    hosts:set "loop"
    hosts.c:run_for(3000)
    hosts:set "b"
    hosts:expect("b", { 1 }, 15000)
  end)

  it("to write the file causes no reload", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    t.ok(hosts:deploy({ check = false }, 1000))
    hosts.c:disk(1, "full", { of = "scripts", bytes = 20000 })
    hosts:set(("b"):rep(50000))
    hosts.c:run_for(13000)
    t.match(hosts:problems(1), "cannot write a file")
    t.eq(count_reloads(hosts), 1)
    hosts.c:disk(1, "ok")
    hosts:set "c"
    hosts:expect("c", { 1 })
  end)

  it("has a remedy that fits its cause", function()
    local hosts <close> = Hosts.new()
    local c = hosts.c
    local other = Hosts.spec { destination = "/etc/web/other.conf", serial = true }
    for _, templates in ipairs { { Hosts.spec() }, { Hosts.spec(), other } } do
      local function expect(remedy)
        c:run_until(function()
          c:run_for(1000)
          for _, problem in ipairs(t.ok(c:node(1):status()).problems) do
            if problem.cause:find "cannot update" and problem.remedy:find(remedy) then
              return true
            end
          end
        end, 90000, remedy)
      end
      hosts:set "a"
      t.ok(
        c:deploy("web", "bundled:template", { config = { templates = templates }, trial_ms = 0 })
      )
      hosts:set "invalid"
      expect "^Correct the keys"
      c:isolate(1)
      expect "^Resolve the cluster's other problems"
      c:connect(1)
      c:disk(1, "full", { of = "scripts", bytes = 20000 })
      hosts:set(("b"):rep(50000))
      expect "^Check the free space"
      c:disk(1, "ok")
    end
  end)

  it("to write the file does not prevent the repair of the service", function()
    local hosts <close> = Hosts.new { check = false }
    hosts.broken[1] = true
    hosts:set "b"
    hosts.c:run_for(3000)
    hosts.c:disk(1, "full", { of = "scripts", bytes = 20000 })
    hosts:set(("c"):rep(50000))
    hosts.c:run_for(3000)
    hosts.broken[1] = false
    hosts:expect("a", { 1 }, 12000)
  end)

  it("does not disclose a secret in status or in a temporary file", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    local node, vars = hosts.c:node(1), { secret = { from_file = "/etc/secret" } }
    t.ok(node:write_file("/etc/secret", "swordfish"))
    hosts.c:program("leak", function()
      return { run_ms = 1000, code = 1, stderr = "swordfish" }
    end)
    for _, case in ipairs {
      { { template = "<% error(vars.secret) %>", vars = vars } },
      { { check = { "leak", "{file}" }, vars = vars }, "/etc/web/.web.conf.mk-new" },
      { { reload = { "leak" }, vars = vars }, Hosts.UNDO },
    } do
      t.ok(hosts:deploy(case[1]))
      if case[2] then
        hosts.c:wait_action { call = "leak", point = "effect" }
        t.eq(node:eval("return mk.fs.stat(...).mode", case[2]), "0600")
      end
      hosts.c:run_for(13000)
      t.match(hosts:problems(1), "cannot update")
      t.eq(hosts:problems(1):find "swordfish", nil)
    end
  end)

  it("is retried sooner than a long delay_ms", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    hosts.broken[1] = true
    t.ok(hosts:deploy { delay_ms = 300000 })
    hosts.c:run_for(2000)
    hosts.broken[1] = false
    hosts:expect("a", { 1 }, 15000)
  end)

  it("names the command that allows a missing account", function()
    local hosts <close> = Hosts.new {}
    hosts.c:allow_user("root", { node = 1, allowed = false })
    hosts:set "b"
    hosts.c:run_for(13000)
    t.match(
      hosts:problems(1),
      "error: [^\n]*cannot update [^\n]*enable %-%-now moonkeeper%-runner@root"
    )
  end)
end)

t.describe("two templates of one service [slow]", function()
  local function deploy_both(hosts, first, second)
    second.destination = PATH .. 2
    t.ok(
      hosts.c:deploy(
        "web",
        "bundled:template",
        { config = { templates = { Hosts.spec(first), Hosts.spec(second) } }, trial_ms = 1000 }
      )
    )
  end

  it("share the turn", function()
    local hosts <close> = Hosts.new()
    deploy_both(hosts, { serial = true }, { serial = true, delay_ms = 3000 })
    hosts.c:run_for(10000)
    hosts:set "fatal"
    hosts.c:run_for(14000)
    local reloads = hosts.c:programs "reload"
    for i = 5, #reloads do
      t.eq(reloads[i].node, reloads[4].node)
    end
    hosts:set "b"
    hosts:expect "b"
    wait_healthy(hosts.c, 30000)
  end)
end)

t.describe("a deployment [slow]", function()
  for _, serial in ipairs { false, true } do
    it(("of a bad template is rolled back, serial = %s"):format(serial), function()
      local hosts <close> = Hosts.new { serial = serial }
      t.match(
        refusal(hosts:deploy({ template = "fatal", serial = serial }, 3000)),
        "reload command exited"
      )
      t.eq(#hosts:list_exposed "fatal", serial and 1 or 3)
      hosts:expect "a"
      hosts:set "b"
      hosts:expect "b"
    end)
  end

  it("waits for a reload that outlasts the trial period", function()
    local hosts <close> = Hosts.new {}
    t.match(refusal(hosts:deploy({ template = "hang" }, 1000)), "did not finish")
  end)

  it("succeeds although a host was already failing", function()
    local hosts <close> = Hosts.new {}
    hosts.broken[1] = true
    hosts:set "b"
    hosts:expect("b", { 2, 3 })
    t.ok(hosts:deploy({ template = "new" }, 1000))
    hosts:expect("new", { 2, 3 })
  end)

  it("that is removed during a reload leaves no untried file", function()
    local hosts <close> = Hosts.new()
    t.ok(hosts:deploy { template = "hang" })
    hosts.c:run_until(function()
      return count_reloads(hosts) == 3
    end, 5000)
    t.ok(hosts.c:remove_app "web")
    hosts.c:run_for(6000)
    for id, node in ipairs(hosts.c:nodes()) do
      t.err("not_found", node:read_file(PATH))
      t.err("not_found", node:read_file(Hosts.UNDO))
      t.eq(hosts.loaded[id], "(no file)")
    end
  end)

  it("that fails restores the mode", function()
    for _, template in ipairs { "invalid", "fatal" } do
      local hosts <close> = Hosts.new(nil, { n = 1 })
      t.ok(hosts:deploy({}, 1000))
      refusal(hosts:deploy({ template = template, mode = "0600" }, 1000))
      hosts:expect("a", { 1 })
      t.eq(read_mode(hosts), "0644")
    end
  end)

  for _, text in ipairs { "by hand", "a", false } do
    it(
      ("that fails keeps what was done by hand after an earlier failure: %s"):format(text),
      function()
        local hosts <close> = Hosts.new(nil, { n = 1 })
        local node = hosts.c:node(1)
        t.ok(node:write_file(PATH, "obsolete"))
        hosts.broken[1] = true
        -- A checked "a" would stay installed, so writing it by hand would change nothing.
        refusal(hosts:deploy({ check = text ~= "a" and Hosts.spec().check }, 1000))
        hosts.c:run_for(10000)
        hosts.broken[1] = false
        t.ok(node:read_file(Hosts.UNDO))
        t.ok(node:write_file(PATH, text))
        refusal(hosts:deploy({ template = "fatal" }, 1000))
        hosts.c:run_for(5000)
        t.eq({ node:read_file(PATH) or false, hosts.loaded[1] }, { text, text or "(no file)" })
      end
    )
  end

  for _, run_ms in ipairs { 1500, 20000 } do
    it(
      ("during a reload of %d ms is accepted, and overlaps with no command"):format(run_ms),
      function()
        local hosts <close> = Hosts.new(nil, { n = 1 })
        local is_slow = false
        hosts.c:program("reload", function(node)
          hosts.loaded[1] = node:read_file(PATH)
          return { run_ms = is_slow and hosts.loaded[1] ~= "new" and run_ms or 100 }
        end, { stop_ms = 500 })
        t.ok(hosts:deploy({}, 1000))
        is_slow = true
        hosts:set "b"
        hosts.c:wait_action { call = "reload", point = "effect" }
        t.ok(hosts:deploy({ template = "new", reload = { "reload", "-v" } }, 3000))
        hosts:expect("new", { 1 })
        hosts.c:check_no_overlap { program = "reload" }
      end
    )
  end

  it("under a second name is refused until the first is removed", function()
    local hosts <close> = Hosts.new {}
    local options = { config = { templates = { Hosts.spec() } }, trial_ms = 1000 }
    t.match(
      refusal(hosts.c:deploy("other", "bundled:template", options)),
      "the app web manages the same"
    )
    t.ok(hosts.c:remove_app "web")
    t.ok(hosts.c:deploy("other", "bundled:template", options))
    t.eq(count_reloads(hosts), 3)
  end)

  it("with invalid settings is refused", function()
    local hosts <close> = Hosts.new(nil, { n = 1 })
    hosts.c:allow_errors "config: "
    for pattern, changes in pairs {
      ["template: line 2:"] = { template = "\n<% if %>" },
      ["check: must contain {file}"] = { check = { "nginx", "-t" } },
      ["destination: must be the absolute path"] = { destination = "web.conf" },
      ["without %. or %.%."] = { destination = "/etc/../web.conf" },
      ["mode: must be a string of octal digits"] = { mode = "rw" },
    } do
      t.match(refusal(hosts:deploy(changes)), pattern)
    end
  end)
end)

t.describe("a serial host that fails [slow]", function()
  -- Returns the hosts, and the ID of the node that keeps the turn.
  local function fail_one()
    local hosts = Hosts.new { serial = true }
    hosts:set "fatal"
    hosts.c:run_for(14000)
    t.eq(#hosts:list_exposed "fatal", 1)
    return hosts, hosts:list_exposed("fatal")[1]
  end

  it("is named, and tries the next rendering first", function()
    local hosts <close>, id = fail_one()
    t.match(hosts:problems(id), "^error: .*reload command exited")
    t.match(hosts:problems(id % 3 + 1), ("^warning: .*n%d keeps the turn"):format(id))
    hosts:expect "a"
    hosts:set "also fatal"
    hosts.c:run_for(3000)
    t.eq(hosts:list_exposed "also fatal", { id })
    hosts:set "b"
    hosts:expect("b", nil, 10000) -- A third attempt in 10 s could exceed the start limit.
    hosts.c:check_no_overlap { program = "reload" }
    wait_healthy(hosts.c, 3000)
    t.eq(t.ok(hosts.c:query("kv", "list", { prefix = "lock/" })).items, {})
  end)

  it("still reloads alone when it only repairs its service", function()
    local hosts <close>, id = fail_one()
    hosts.broken = { true, true, true }
    hosts:set "b"
    hosts.c:run_for(3000)
    t.ok(hosts.c:drain(id))
    hosts.c:run_for(20000)
    hosts.broken = {}
    hosts:set "a"
    hosts:expect "a"
    hosts.c:check_no_overlap { program = "reload" }
  end)

  it("is followed at once by a waiting host when it is drained", function()
    local hosts <close>, id = fail_one()
    local other = id % 3 + 1
    hosts.c:run_for(20000)
    hosts.broken[id] = true
    hosts:set "b"
    hosts.c:run_for(3000)
    repeat
    until hosts.c:wait_action { call = "check" }.node == other -- Its longest backoff begins.
    hosts.c:run_for(500)
    t.ok(hosts.c:drain(id))
    hosts:expect("b", { other }, 4000)
  end)

  it("keeps the turn while a deployment waits for another template to stop", function()
    local hosts <close> = Hosts.new()
    local function deploy(reload, text)
      return hosts.c:deploy("web", "bundled:template", {
        trial_ms = 0,
        config = {
          templates = {
            Hosts.spec { serial = true, reload = reload },
            {
              destination = PATH .. 2,
              template = text .. '<%= get "x" or 0 %>',
              prefixes = { "x" },
              reload = { "slow" },
            },
          },
        },
      })
    end
    hosts.c:program("slow", { run_ms = 3000 })
    t.ok(deploy({ "reload" }, "old"))
    hosts:expect "a"
    hosts:set "fatal"
    hosts.c:run_for(14000)
    t.ok(hosts.c:propose("kv", "set", { key = "x", value = 1 }))
    hosts.c:run_for(1200)
    t.ok(deploy({ "reload", "-v" }, "new"))
    hosts.c:run_for(20000)
    t.eq(#hosts:list_exposed "fatal", 1)
  end)

  it("keeps the turn through restarts of its node and of the cluster", function()
    local hosts <close>, id = fail_one()
    for _ = 1, 2 do
      hosts.c:stop(id)
      hosts.c:run_for(5000)
      t.ok(hosts.c:restart(id))
      hosts.c:run_for(60000)
    end
    for other = 1, 3 do
      hosts.c:crash(other, { host = true })
    end
    hosts.c:start()
    hosts.c:run_for(30000)
    t.eq(hosts:list_exposed "fatal", { id })
  end)

  for how, action in pairs {
    drained = function(c, id)
      t.ok(c:drain(id))
    end,
    down = function(c, id)
      c:crash(id, { host = true })
    end,
    ["no longer among the nodes"] = function(_, id, hosts)
      t.ok(hosts:deploy { serial = true, nodes = { "n" .. id % 3 + 1, "n" .. (id + 1) % 3 + 1 } })
    end,
    removed = function(c, id)
      t.ok(c:remove(id))
    end,
  } do
    it("loses the turn when it is " .. how, function()
      local hosts <close>, id = fail_one()
      hosts.broken[id] = true
      hosts:set "b"
      hosts.c:run_for(15000)
      t.eq(hosts:list_exposed "b", { id })
      action(hosts.c, id, hosts)
      hosts:expect("b", { id % 3 + 1, (id + 1) % 3 + 1 }, 30000)
    end)
  end
end)
