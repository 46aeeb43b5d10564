-- Generates settings for the bundled scripts that run programs.
local oracle = require "oracle"

local MIDNIGHT_MS, MINUTE_MS = 1704067200000, 60000
local POKES_PER_SLOT = 5

-- The values of each setting. Those under `interrupting` may stop a healthy program in a tolerated
-- stall.
local PROGRAM = {
  stop_ms = { 100, 3000, 30000 },
  stop_signal = { "INT", "KILL" },
  stop_scope = { "main" },
}
local PLACED = {
  nodes = { { "n1", "n2" }, { "n2", "n3" } },
  interrupting = { lease_ms = { 4000, 8000 } },
}
local CLEANUP = { cleanup_timeout_ms = { 500, 2000, 20000 } }
local WORKER = {
  check = { { argv = { "check" } } },
  interrupting = { prefer = { { "n2" } } },
}
local RUN = {
  retries = { 1, 9 },
  retry_ms = { 100, 3000 },
  requeue = { true, false },
  interrupting = { timeout_ms = { 500, 4000 } },
}
local CRON = {
  overlap = { "skip", "queue" },
  missed = { "skip", "run_all" },
  spread = { true },
  interrupting = { overlap = { "kill" } },
}
local KIND = { leader = { "avoid", "equal", "prefer" } }

local ADDRESS = {
  nodes = PLACED.nodes,
  check = WORKER.check,
  interval_ms = { 500, 3000 },
  rise = { 1, 3 },
  fall = { 1, 5 },
  interrupting = { prefer = { { "n2" } }, ttl_ms = { 6000, 9000 } },
}
local SERVICE = {
  units = { { "web.service" }, { "srv.mount", "web.service" } },
  start_ms = { 5000, 300000 },
  stop_ms = { 1000, 5000 },
}
local BACKUP = { argv = { { "upload" } }, timeout_ms = { 1000, 4000 }, prefix = { "other" } }
local TEMPLATE = {
  check = { { "check", "{file}" } },
  delay_ms = { 100, 3000 },
  nodes = PLACED.nodes,
  interrupting = { timeout_ms = { 1000, 4000 } },
}
local NOTIFY = {
  timeout_ms = { 500, 20000 },
  retry_ms = { 100, 3000 },
  give_up_ms = { 1000 },
  rate_limit = { 1 },
}

local settings = {}

local function pick(list)
  return list[math.random(#list)]
end

-- Adds about half of the settings of each group to a job, and returns the job.
local function vary(job, is_steady, ...)
  for _, group in ipairs { ... } do
    for name, values in pairs(group) do
      if name ~= "interrupting" and math.random(2) == 1 then
        job[name] = pick(values)
      end
    end
    if group.interrupting and not is_steady then
      vary(job, is_steady, group.interrupting)
    end
  end
  return job
end

-- Returns a job whose program may leave a container behind.
local function make_job(is_steady, ...)
  local job = { argv = { "work" } }
  if math.random(2) == 1 then
    job = vary({ argv = { "work", "container" }, cleanup = { "clean" } }, is_steady, CLEANUP)
  end
  return vary(job, is_steady, PROGRAM, PLACED, ...)
end

local function make_app(name, config)
  return { name = name, script = "bundled:" .. name, config = config }
end

-- Returns a subject whose update has other settings, and may rename the job.
local function make_subject(is_steady, make_version)
  return {
    apps = { make_version "job" },
    update = make_version(pick { "job", "renamed" }),
    is_steady = is_steady,
  }
end

function settings.leader()
  return make_subject(false, function(name)
    local program = vary({ name = name, argv = { "work" } }, false, PROGRAM)
    return make_app("leader", { programs = { program } })
  end)
end

function settings.worker(is_steady)
  return make_subject(is_steady, function(name)
    local worker = make_job(is_steady, WORKER)
    worker.name = name
    return make_app("worker", { workers = { worker } })
  end)
end

function settings.tasks(is_steady)
  local subject = make_subject(is_steady, function()
    local kind = make_job(is_steady, RUN, KIND)
    kind.exclusive, kind.concurrency = true, 1
    return make_app("tasks", { kinds = { job = kind } })
  end)
  function subject.poke(node)
    node:propose("mk.jobs", "submit", { queue = "tasks", kind = "job" })
  end
  return subject
end

local function make_cron_subject(is_steady, make_work)
  local subject = make_subject(is_steady, function(name)
    local job = vary(make_work(is_steady), is_steady, RUN, CRON)
    job.name, job.schedule = name, "* * * * *"
    return make_app("cron", { jobs = { job }, prefix = pick { "cron", "cron", "other" } })
  end)
  -- Simulating a whole minute for each slot would be too expensive, so the clocks jump.
  local pokes = 0
  subject.wall_ms = MIDNIGHT_MS
  function subject.poke(node)
    if pokes % POKES_PER_SLOT == 0 then
      node.cluster:set_wall(nil, MIDNIGHT_MS + (pokes // POKES_PER_SLOT + 1) * MINUTE_MS - 1000)
    end
    pokes = pokes + 1
  end
  return subject
end

function settings.cron(is_steady)
  return make_cron_subject(is_steady, make_job)
end

--- The kind of task need not be exclusive by itself.
function settings.cron_with_task(is_steady)
  local subject = make_cron_subject(is_steady, function()
    return { task = { kind = "job" } }
  end)
  local kinds = { job = make_job(is_steady, RUN, KIND) }
  table.insert(subject.apps, 1, make_app("tasks", { kinds = kinds }))
  return subject
end

local function make_address()
  return { address = oracle.ADDRESS .. "/24", interface = "eth0" }
end

function settings.service(is_steady)
  local subject = make_subject(is_steady, function(name)
    local service = { name = name, addresses = { make_address() } }
    return make_app("service", { services = { vary(service, is_steady, ADDRESS, SERVICE) } })
  end)
  subject.has_hosts = true
  return subject
end

--- The default lease of an address is shorter than a tolerated stall.
function settings.vip()
  local subject = make_subject(false, function()
    return make_app("vip", { addresses = { vary(make_address(), false, ADDRESS) } })
  end)
  subject.has_hosts = true
  return subject
end

function settings.backup()
  return make_subject(false, function()
    return make_app("backup", vary({ directory = "/backups" }, false, BACKUP))
  end)
end

function settings.template(is_steady)
  return make_subject(is_steady, function(name)
    local template = {
      destination = "/etc/" .. name,
      template = '<%= #list "in/" %>',
      prefixes = { "in/" },
      reload = { "work" },
      serial = true,
      timeout_ms = 10 * MINUTE_MS,
    }
    return make_app("template", { templates = { vary(template, is_steady, TEMPLATE) } })
  end)
end

--- The update may have a mistyped prefix.
function settings.notify()
  local subject = make_subject(false, function(name)
    local config = pick { { argv = { "send" } }, { url = oracle.RECEIVER } }
    config.forward = { { name = "out", prefix = name == "job" and "in/" or "im/" } }
    return make_app("notify", vary(config, false, NOTIFY))
  end)
  subject.delivers = "once"
  return subject
end

return settings
