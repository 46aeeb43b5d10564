-- moonkeeper apps history, show, rollback and remove.
local cli = require "moonkeeper.cli"
local inventory = require "moonkeeper.cli.apps.inventory"
local machines = require "moonkeeper.cli.apps.machines"
local show = require "moonkeeper.cli.apps.show"

-- If an app causes nodes to crash, the cluster is unavailable for several seconds at a time.
local OUTAGE_MS, RETRY_MS = 60000, 200
local OUTAGE_ERRORS = {
  unreachable = true, timeout = true, not_leader = true, outcome_unknown = true, shutdown = true, busy = true,
}
local STYLES = { current = "good", accepted = "plain", trial = "warn", failed = "bad" }

local versions = {}

--- Sends a request to the mk.apps state machine and retries the request while the cluster is unavailable.
--- Returns the result as ordinary tables, or nil and an error.
function versions.request(method, command, args)
  local deadline_ms, options, has_warned = cli.now_ms() + OUTAGE_MS, {}, false
  while true do -- All attempts share the request ID in `options`.
    local result, err = cli.request_machine(method, "mk.apps", command, args, options)
    if not err then return cli.decode(result) end
    if not OUTAGE_ERRORS[err.code] or cli.now_ms() >= deadline_ms then return nil, err end
    if not has_warned then cli.note("  the cluster is unavailable; retrying for up to a minute") end
    has_warned = true
    cli.sleep(RETRY_MS)
  end
end

-- Like cli.check(), but also explains the error that occurs before the first deployment.
local function check(name, result, err)
  if err and err.code == "not_found" then
    local message = err.message
    if err.reason == "unknown_machine" then message = ('app "%s" is not deployed'):format(name) end
    cli.fail(err.code, message, "moonkeeper apps list")
  end
  return cli.check(result, err)
end

function versions.history(args)
  local name = args[1]
  local app = cli.decode(check(name, cli.request_machine("query", "mk.apps", "history", { name = name })))
  for _, version in ipairs(app.versions) do
    if app.current and app.current.id == version.id then version.state = "current" end
  end
  cli.print_list(app.versions, ">VERSION|STATE|HASH|DEPLOYED (UTC)|BY|>BYTES|SOURCE", function(version)
    return {
      version.version, { version.state, STYLES[version.state] }, version.hash,
      os.date("!%Y-%m-%d %H:%M:%S", version.wall_ms // 1000), version.user or "(host)", version.bytes,
      version.origin,
    }
  end)
  for _, version in ipairs(cli.output == "table" and app.versions or {}) do
    if version.failure then cli.printf("version %d: %s", version.version, version.failure:match "[^\n]*") end
  end
end

-- Waits for the nodes to apply a committed change, and prints the result.
local function finish(name, result, summary)
  if not inventory.await_version(name, result.version) then
    cli.fail("rejected", "the change is committed, but some nodes have not applied it", "moonkeeper status")
  end
  if cli.output == "table" then cli.printf("%s: %s", name, summary) else cli.print(result) end
end

-- Returns the operands NAME and [VERSION].
local function parse_operands(args)
  local name, number = args[1], args[2] and cli.integer(args[2])
  if args[2] and not number then
    cli.usage_error(('invalid VERSION "%s"; see moonkeeper apps history %s'):format(args[2], name))
  end
  return name, number
end

function versions.show(args)
  local name, number = parse_operands(args)
  local app = cli.decode(check(name, cli.request_machine("query", "mk.apps", "history", { name = name })))
  number = number or (app.current or app.versions[#app.versions]).version
  for _, version in ipairs(app.versions) do
    if version.version == number then return show(name, version) end
  end
  cli.fail("not_found", ('version %d of "%s" is not stored'):format(number, name),
    "moonkeeper apps history " .. name)
end

function versions.rollback(args)
  local name, number = parse_operands(args)
  local result = check(name, versions.request("propose", "rollback", { name = name, version = number }))
  if result.canceled then cli.note(name .. ": canceled the rollout of version " .. result.canceled) end
  if not result.version then versions.note_subscriptions(name) end
  if result.version then machines.note_newer(cli.query("mk.apps", "history", { name = name }).current) end
  finish(name, result, result.version and "rolled back to version " .. result.version or "stopped")
end

--- Warns about subscriptions left behind by a stopped app, because the subscription backlogs keep growing.
function versions.note_subscriptions(name)
  local subscriptions = cli.request_machine("query", "kv", "subscriptions")
  for _, subscription in ipairs(subscriptions and cli.decode(subscriptions) or {}) do
    if subscription.app == name then
      cli.note(("%s: subscription %s remains and will fill up; try: moonkeeper subscriptions delete %s")
        :format(name, subscription.name, subscription.name))
    end
  end
end

function versions.remove(args)
  local result = check(args[1], versions.request("propose", "remove", { name = args[1] }))
  versions.note_subscriptions(args[1])
  finish(args[1], result, "removed")
end

return versions
