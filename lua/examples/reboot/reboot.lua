-- Reboots all hosts in turn. The first host in the plan drains itself, records the kernel's boot ID
-- and reboots. Once it has a different boot ID, it removes itself from the plan, so a restart of
-- the node alone does not count, and no host reboots twice. If a host does not return, the others
-- wait, and `moonkeeper status` names it after ten minutes.
--
-- The cluster needs at least three voters and no witness. Do not start a plan under `moonkeeper
-- dev`, whose host is your own computer.
--
--   each$  systemctl enable --now moonkeeper-runner@root.socket
--   host1$ moonkeeper apps deploy reboot reboot.lua
--   host1$ moonkeeper apps call reboot start
--   host1$ moonkeeper kv get reboot/plan       # shows the remaining hosts
--
-- The drain waits for work that no other host can take, so stop such work first. Each host is
-- undrained after its reboot, even if you had drained it yourself. To wait for your own services
-- too, check them in the handler of `reboot.ready`.
--
-- To cancel, delete the key, and run `moonkeeper undrain` for the host whose turn it was. A reboot
-- that has begun continues, so let it finish before you start again.
local mk = require "moonkeeper"

local KEY = "reboot/plan" -- { hosts = the remaining node IDs, boot_id = that of the first host }
local id = mk.info().id

local function run(...)
  mk.exec.run({ ... }, { user = "root", check = true })
end

mk.command("start", function()
  local hosts = {}
  for i, member in ipairs(mk.cluster.members()) do
    hosts[i] = member.id
  end
  return mk.kv.set(KEY, { hosts = hosts }, { if_version = 0 })
end, { help = "Reboot all hosts in turn" })

mk.cluster.handle("reboot.ready", function()
  return assert(mk.health.status()).ready
end)

local function are_all_ready()
  for _, member in ipairs(mk.cluster.members()) do
    if not mk.cluster.call(member.id, "reboot.ready") then
      return false
    end
  end
  return true
end

mk.timer.every(5000, function()
  local plan, _, record = mk.kv.get(KEY)
  if not record or plan.hosts[1] ~= id or not are_all_ready() then
    return
  end
  local unchanged = { if_version = record.version }
  local boot_id = assert(mk.fs.read "/proc/sys/kernel/random/boot_id")

  if plan.boot_id == nil or plan.boot_id == boot_id then -- This host has not rebooted yet.
    run("moonkeeper", "drain", id)
    -- During a long drain, another host may fail, or an operator may delete the plan.
    plan.boot_id = boot_id
    if are_all_ready() and mk.kv.set(KEY, plan, unchanged) then
      run("systemctl", "reboot")
    end
    return
  end

  run("moonkeeper", "undrain", id)
  table.remove(plan.hosts, 1)
  if #plan.hosts > 0 then
    assert(mk.kv.set(KEY, { hosts = plan.hosts }, unchanged))
  else
    assert(mk.kv.delete(KEY, unchanged))
  end
end)

mk.health.monitor(function()
  local plan, err = mk.kv.get(KEY)
  if err then
    return nil -- keeps the previous report
  end
  if not plan then
    return {}
  end
  return {
    [plan.hosts[1]] = {
      after_ms = 600000,
      cause = "the reboot of " .. plan.hosts[1] .. " has not finished in 10 minutes",
      remedy = "Start any host that is down. To cancel, run moonkeeper kv delete " .. KEY,
    },
  }
end)
