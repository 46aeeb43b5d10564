-- moonkeeper apps history, show, rollback and remove, which work on the versions that mk.apps
-- stores. A command that changes the current version succeeds only when all reachable nodes have
-- applied the change.
--
-- machines/apps.sm.lua describes the records of apps and versions.
local cli = require "moonkeeper.cli"
local inventory = require "moonkeeper.cli.apps.inventory"
local machines = require "moonkeeper.cli.apps.machines"
local outdated = require "moonkeeper.deploy.outdated"
local preview = require "moonkeeper.cli.apps.preview"
local renamed_settings = require "moonkeeper.deploy.renamed_settings"
local show = require "moonkeeper.cli.apps.show"
local work_changes = require "moonkeeper.cli.apps.work_changes"

-- If an app causes nodes to crash, the cluster is unavailable for several seconds at a time.
local OUTAGE_MS = 60000
local RETRY_MS = 200
local OUTAGE_ERRORS = {
  unreachable = true,
  timeout = true,
  not_leader = true,
  outcome_unknown = true,
  shutdown = true,
  busy = true,
}
local STYLES = { current = "good", accepted = "plain", trial = "warn", failed = "bad" }

local versions = { OUTAGE_MS = OUTAGE_MS }

--- Sends a request to the mk.apps state machine and retries the request while the cluster is
--- unavailable. Returns the result as ordinary tables, or nil and an error.
---@param outage_ms integer? Time limit. Default: an explicit --timeout, or else OUTAGE_MS.
function versions.request(method, command, args, outage_ms)
  if not outage_ms then
    outage_ms = cli.has_timeout() and cli.timeout_ms() or OUTAGE_MS
  end
  local deadline_ms = cli.now_ms() + outage_ms
  local options = {}
  local has_warned = false
  while true do -- All attempts share the request ID in `options`.
    local result, err = cli.request_machine(method, "mk.apps", command, args, options)
    if not err then
      return cli.decode(result)
    end
    if not OUTAGE_ERRORS[err.code] or cli.now_ms() + RETRY_MS >= deadline_ms then
      return nil, err
    end
    if not has_warned then
      cli.note(("  the cluster is unavailable; retrying for up to %g s"):format(outage_ms / 1000))
    end
    has_warned = true
    cli.sleep(RETRY_MS)
  end
end

-- Like cli.check(), but also explains the error that occurs before the first deployment.
local function check(name, result, err)
  if err and err.code == "not_found" then
    local message = err.message
    if err.reason == "unknown_machine" then
      message = ('app "%s" is not deployed'):format(name)
    end
    cli.fail(err.code, message, "To see the apps, run moonkeeper apps list")
  end
  return cli.check(result, err)
end

function versions.history(args)
  local name = args[1]
  local app =
    cli.decode(check(name, cli.request_machine("query", "mk.apps", "history", { name = name })))
  for _, version in ipairs(app.versions) do
    if app.current and app.current.id == version.id then
      version.state = "current"
    end
  end
  cli.print_list(
    app.versions,
    ">VERSION|STATE|HASH|DEPLOYED (UTC)|BY|>BYTES|SOURCE|MESSAGE",
    function(version)
      return {
        version.version,
        { version.state, STYLES[version.state] },
        version.hash,
        os.date("!%Y-%m-%d %H:%M:%S", version.wall_ms // 1000),
        version.user or "(host)",
        version.bytes,
        version.origin,
        (version.message or ""):match "[^\n]*",
      }
    end
  )
  if cli.output ~= "table" then
    return
  end
  for _, version in ipairs(app.versions) do
    if version.failure then
      cli.printf("version %d: %s", version.version, version.failure:match "[^\n]*")
    end
  end
end

--- Installs or upgrades the state machine. Returns the results of cli.request().
function versions.load_machine()
  return cli.request(
    "load",
    cli.embedded_file "moonkeeper/machines/apps.sm.lua",
    { timeout_ms = cli.timeout_ms() }
  )
end

--- Exits unless all reachable nodes switch to this version or, if it is nil, stop the app.
---@param add_details function? Prints what the change has done before such an exit.
function versions.require_applied(name, number, add_details)
  if not inventory.await_version(name, number) then
    if add_details then
      add_details()
    end
    cli.fail(
      "rejected",
      "the change is committed, but some nodes have not applied it",
      "Run moonkeeper status to find the cause"
    )
  end
end

-- Waits until the nodes have applied a rollback or removal, and prints its result. `add_details` is
-- optional. It runs after the summary and before the JSON output, so it may print lines or add to
-- the result.
local function finish(name, result, summary, add_details)
  versions.require_applied(name, result.version, add_details)
  result.changed = not result.unchanged
  result.unchanged = nil
  if cli.output == "table" then
    cli.printf("%s: %s", name, summary)
  end
  if add_details then
    add_details()
  end
  if cli.output ~= "table" then
    cli.print(result)
  end
end

-- Returns the operands NAME and [VERSION].
local function parse_operands(args)
  local name = args[1]
  local number = args[2] and cli.integer(args[2])
  if args[2] and not number then
    cli.usage_error(('invalid VERSION "%s"; see moonkeeper apps history %s'):format(args[2], name))
  end
  return name, number
end

function versions.show(args, flags)
  local name, number = parse_operands(args)
  local app =
    cli.decode(check(name, cli.request_machine("query", "mk.apps", "history", { name = name })))
  if not number then
    local default = app.current or app.versions[#app.versions]
    number = default.version
  end
  for _, version in ipairs(app.versions) do
    if version.version == number then
      return show(name, version, flags.file)
    end
  end
  cli.fail(
    "not_found",
    ('version %d of "%s" is not stored'):format(number, name),
    "To see its versions, run moonkeeper apps history " .. name
  )
end

-- Returns true if a rollback to the version `number` may select this version. Without a number, a
-- rollback only cancels the rollout in progress, if there is one, and otherwise selects the
-- predecessor of the current version. A removed app gets its last current version back. The history
-- does not show which one that was, so any accepted version may be it.
local function may_select(history, number, version)
  if version.state ~= "accepted" then
    return false
  end
  if number then
    return version.version == number
  end
  if history.rollout then
    return false
  end
  return not history.current or version.version == history.current.previous
end

-- Exits if a version was written for an earlier API and cannot run (moonkeeper.deploy.outdated).
-- After such a rollback, the nodes would stop the running version, and then refuse to start this
-- one.
local function refuse_outdated(name, version)
  local app =
    cli.from_msgpack(check(name, versions.request("query", "bundle", { id = version.id })))
  -- Only a bundle from release 0.4 lacks this field. It can run only if it names a bundled script,
  -- and its settings are still valid.
  if app.api then
    return
  end
  local reason = outdated.REASON
  if not outdated.has_source(app) then
    renamed_settings.translate(app.path, app.config)
    local failure = preview.find_error(name, app)
    if not failure then
      return
    end
    reason = ("%s, and fails its check: %s"):format(reason, failure)
  end
  cli.fail(
    "rejected",
    ('cannot roll back "%s" to version %d: %s'):format(name, version.version, reason),
    ("Name a later version, or adapt and deploy what moonkeeper apps show %s %d prints"):format(
      name,
      version.version
    )
  )
end

-- Reports the work that a rollback has added and removed. `history` is the state before the
-- rollback.
local function report_work(name, history, result)
  local old = history.current
  local previous = old and old.version -- the version with which the user can undo the rollback
  -- If the rollback has only canceled a rollout, it has replaced the version that was on trial.
  if result.canceled and previous == result.version then
    old = history.candidate
    previous = nil -- A canceled version cannot be restored.
  end
  local new
  for _, version in ipairs(history.versions) do
    if version.version == result.version then
      new = version
    end
  end
  if result.version and not new then
    return -- Another command has deployed the version since the history was read.
  end
  work_changes.report(name, work_changes.fetch_for_rollback(name, old, new), previous, result)
end

-- `former` is the version that was current before the rollback, if any.
local function summarize_rollback(result, former)
  if not result.version then
    return "stopped"
  end
  if result.unchanged then
    return ("version %d is already current"):format(result.version)
  end
  if former then
    return ("rolled back to version %d"):format(result.version)
  end
  return ("restored version %d"):format(result.version)
end

function versions.rollback(args)
  local name, number = parse_operands(args)
  local history = check(name, versions.request("query", "history", { name = name }))
  local former = history.current
  for _, version in ipairs(history.versions) do
    if may_select(history, number, version) then
      refuse_outdated(name, version)
    end
  end
  local result =
    cli.check(versions.request("propose", "rollback", { name = name, version = number }))
  -- Version 1 of the state machine does not report `unchanged`. A rollback must work without
  -- upgrading the state machine, so the field is derived here.
  if former and former.version == number and not result.canceled then
    result.unchanged = true
  end
  if result.canceled then
    cli.note(name .. ": canceled the rollout of version " .. result.canceled)
  end
  if result.version then
    machines.note_newer(cli.query("mk.apps", "history", { name = name }).current)
  else
    versions.note_subscriptions(name)
  end
  finish(name, result, summarize_rollback(result, former), function()
    report_work(name, history, result)
  end)
end

--- Warns about subscriptions left behind by a stopped app, because the subscription backlogs keep
--- growing.
function versions.note_subscriptions(name)
  local subscriptions = cli.request_machine("query", "kv", "subscriptions")
  for _, subscription in ipairs(subscriptions and cli.decode(subscriptions) or {}) do
    if subscription.app == name then
      local note = "%s: subscription %s keeps collecting changes for the next deployment. "
        .. "To discard them, run moonkeeper subscriptions delete %s"
      cli.note(note:format(name, subscription.name, subscription.name))
    end
  end
end

local function refuse_local_app(name)
  local app = inventory.find(cli.call "status", name)
  if app and app.kind ~= "deployed" then
    cli.fail(
      "rejected",
      ('cannot remove "%s": it is a local app'):format(name),
      "Remove it from node.lua, and run moonkeeper apps reload"
    )
  end
end

function versions.remove(args, flags)
  local name = args[1]
  local app = cli.check_deletion(versions.request("query", "history", { name = name }))
  if not app then
    refuse_local_app(name)
  end
  local request = { name = name }
  if not flags.purge then
    request.keep = true
  end
  local result, err = versions.request("propose", "remove", request)
  if err and err.code == "rejected" and request.keep then
    -- Version 1 of the state machine cannot keep the versions of a removed app, so it is upgraded
    -- first.
    cli.check(versions.load_machine())
    result, err = versions.request("propose", "remove", request)
  end
  result = cli.check_deletion(result, err) or { name = name, unchanged = true }
  versions.note_subscriptions(name)
  local summary = result.unchanged and "not deployed" or "removed"
  if request.keep and app and app.current then
    summary = ("%s; to restore it, run moonkeeper apps rollback %s %d"):format(
      summary,
      name,
      app.current.version
    )
  end
  finish(name, result, summary)
end

return versions
