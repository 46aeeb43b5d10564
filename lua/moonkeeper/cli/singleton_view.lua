-- Lists, stops, starts and restarts singletons for `moonkeeper singletons`, `workers` and `services`. A view
-- shows the singletons under a prefix by the rest of their names. It writes the records of singleton.orders,
-- and follows their effect in the status of the nodes.
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local mk = require "moonkeeper"
local survey = require "moonkeeper.cli.survey"

local POLL_MS, ACCEPT_MS = 100, 15000 -- ACCEPT_MS exceeds the longest backoff.
local STYLES =
  { running = "good", starting = "warn", stopping = "warn", stopped = "warn", unmanaged = "warn" }
local IS_HOLDING = { running = true, starting = true, stopping = true }
local ALL = { "all", false, "apply the command to all of them", "a" }

local View = {}
View.__index = View

--- Returns the singletons in the status replies, sorted by name. An entry is { name, holder, token, moved_by,
--- pid, has_stayed_up, has_preference, is_stopped, states, failure }, with the latest known holder, the state
--- of each candidate, and the latest failure as { node, token, reason }.
function View.merge(statuses)
  local by_name, entries = {}, mk.array {}
  for _, status in ipairs(statuses) do
    for _, app in ipairs(status.apps) do
      for _, singleton in ipairs(app.singletons or {}) do
        local entry = by_name[singleton.name] or { name = singleton.name, states = {} }
        by_name[singleton.name], entry.moved_by = entry, entry.moved_by or singleton.moved_by
        local token, known = singleton.token or 0, entry.token or 0
        if token > known or token == known and singleton.holder == status.id then
          entry.holder, entry.token = singleton.holder, singleton.token
          entry.pid, entry.has_stayed_up = singleton.pid, singleton.has_stayed_up
        end
        local failure = singleton.failure
        if failure and failure.token > (entry.failure and entry.failure.token or 0) then
          entry.failure = { node = status.id, token = failure.token, reason = failure.reason }
        end
        if entry.states[status.id] ~= "running" then
          entry.states[status.id] = singleton.state
        end
        entry.has_preference = entry.has_preference or singleton.has_preference
        entry.is_stopped = entry.is_stopped or singleton.state == "stopped" or nil
      end
    end
  end
  for _, entry in pairs(by_name) do
    entries[#entries + 1] = entry
  end
  table.sort(entries, function(a, b)
    return a.name < b.name
  end)
  return entries
end

---@param noun string What the view calls a singleton. The name of the command is the plural.
---@param script table? The result of moonkeeper.cli.script, if the names have a prefix.
function View.new(noun, script)
  return setmetatable({ noun = noun, script = script }, View)
end

function View:full_name(flags, name)
  return self.script and self.script.key(flags, name) or name
end

-- ---- listing -------------------------------------------------------------------------------------

local function find_state(entry, is_stopped, pin)
  if pin then
    return pin.is_complete and "unmanaged" or "unconfirmed"
  end
  local state = entry.states[entry.holder]
  if entry.holder then
    return IS_HOLDING[state] and state or "unconfirmed"
  end
  return is_stopped and "stopped" or "not running"
end

--- Returns { name, state, node, pid, token, has_stayed_up, failure, stopped_by } for each singleton of the
--- view. An order to stop outlasts the removal of a singleton, and is listed so that it remains revocable.
function View:collect(cluster, flags)
  local prefix, entries, items =
    self:full_name(flags, ""), View.merge(cluster.statuses), mk.array {}
  local pins, stops = control.try_list("service-pin", "local") or {}, {}
  for key, record in pairs(control.try_list("singleton", "local") or {}) do
    local name = record.state == "stopped" and key:match "^(.*)/order$"
    if name then
      stops[name] = tostring(record.user)
    end
    if name and not cli.find_named(entries, name) then
      table.insert(entries, { name = name, states = {} })
    end
  end
  for _, entry in ipairs(entries) do
    local pin = pins[entry.name:match "^service/(.*)"]
    if entry.name:sub(1, #prefix) == prefix then
      items[#items + 1] = {
        name = entry.name:sub(#prefix + 1),
        state = find_state(entry, stops[entry.name], pin),
        node = pin and tostring(pin.node) or entry.holder,
        pid = entry.pid,
        token = entry.token,
        has_stayed_up = entry.has_stayed_up,
        failure = entry.failure,
        stopped_by = stops[entry.name],
        removed = next(entry.states) == nil,
      }
    end
  end
  table.sort(items, function(a, b)
    return a.name < b.name
  end)
  return items
end

--- Returns the item with a name. Exits if there is none.
function View:find(verb, items, name)
  local item, nearest = cli.find_named(items, name)
  return item
    or cli.fail(
      "not_found",
      ("cannot %s %s: there is no such %s%s"):format(
        verb,
        name,
        self.noun,
        nearest and ("; did you mean %s?"):format(nearest) or ""
      ),
      ("moonkeeper %ss list"):format(self.noun)
    )
end

local function list(self, name, flags)
  local items = self:collect(survey.collect(), flags)
  if name then
    items = mk.array { self:find("list", items, name) }
  end
  cli.print_list(items, self.noun:upper() .. "|STATE|NODE|>PID|LAST FAILURE", function(item)
    local by, failure = item.stopped_by and (" (by %s)"):format(item.stopped_by) or "", item.failure
    return {
      item.name,
      { item.state .. by, STYLES[item.state] or "bad" },
      item.node or "-",
      item.pid or "-",
      failure and ("%s: %s"):format(failure.node, failure.reason) or "-",
    }
  end)
end

-- ---- orders --------------------------------------------------------------------------------------

-- A node may have claimed a singleton just before an order, and not show that in its status yet.
local function is_vacant(name)
  return not cli.query("kv", "get", { key = ("lock/singleton/%s/holder"):format(name) }).value
end

--- Waits until the outcome of a command is known for each name in `goals`, and returns the items by name. A
--- goal is { state, token, holder_token, find_error }: "running" needs a holder whose work has stayed up,
--- with at least `holder_token`, which defaults to `token`. If a holder with at least `token` fails, or
--- find_error() returns a message, the item has the field `error`.
function View:wait(verb, flags, goals)
  local outcomes, pending = {}, nil
  return control.wait(ACCEPT_MS, POLL_MS, function()
    local cluster, is_changing = survey.try_collect(), false
    for _, item in ipairs(cluster and self:collect(cluster, flags) or {}) do
      local goal, failure = not outcomes[item.name] and goals[item.name], item.failure
      if goal and goal.state ~= "stopped" and failure and failure.token >= goal.token then
        item.error = ("it has failed on %s: %s"):format(failure.node, failure.reason)
      elseif goal and goal.find_error then
        item.error = goal.find_error()
      end
      local token_min = goal and (goal.holder_token or goal.token)
      local is_reached = goal
        and item.state == goal.state
        and (goal.state ~= "running" or item.has_stayed_up and item.token >= token_min)
        and (goal.state ~= "stopped" or is_vacant(self:full_name(flags, item.name)))
      if is_reached or item.error then
        outcomes[item.name] = item
      end
      if goal and IS_HOLDING[item.state] and not item.has_stayed_up then
        is_changing = true
      end
    end
    pending = {}
    for name in pairs(goals) do
      pending[#pending + 1] = not outcomes[name] and name or nil
    end
    table.sort(pending)
    return #pending == 0 and outcomes or nil, is_changing
  end) or cli.fail(
    "timeout",
    ("the order to %s %s is in effect, but no node has carried it out yet"):format(
      verb,
      table.concat(pending, ", ")
    ),
    "moonkeeper status"
  )
end

--- Prints the outcomes of a command, and exits with an error if it has failed for any of the items.
function View:report(verb, items, changed, is_list)
  local exit_code
  for _, item in ipairs(items) do
    if item.error then
      exit_code = cli.print_error(
        "rejected",
        ("cannot %s %s: %s"):format(verb, item.name, item.error),
        "moonkeeper status"
      )
    elseif cli.output ~= "json" then
      cli.printf("%s is %s%s", item.name, item.state, item.node and " on " .. item.node or "")
    end
  end
  local result = is_list and { [self.noun .. "s"] = items } or items[1]
  result.changed = changed
  if cli.output == "json" and not exit_code then
    cli.print(result)
  end
  if exit_code then
    cli.exit(exit_code)
  end
end

-- Returns the reason why a command does not apply and the subcommand that changes that, or nil.
local function find_refusal(self, verb, item, flags)
  local service = self:full_name(flags, item.name):match "^service/(.*)"
  if
    service
    and (control.get("service-pin", service) or (control.get("service", service) or {}).state)
  then
    return "it is unmanaged", "services manage " .. service
  elseif verb == "restart" and item.stopped_by then
    return item.stopped_by .. " has stopped it", self:format_start(flags, item.name)
  end
end

function View:format_start(flags, name)
  local command = ("%ss start %s"):format(self.noun, name)
  return self.script and self.script.format_command(flags, command) or command
end

-- Gives an order if it has any effect. Returns its goal, and whether anything changes.
local function give_order(self, verb, item, flags)
  local key, subject = self:full_name(flags, item.name) .. "/order", self.noun .. " " .. item.name
  if verb == "stop" then
    if item.stopped_by then
      return { state = "stopped" }, false
    end
    control.set("singleton", key, {
      action = "stopped the " .. subject,
      state = "stopped",
      subject = subject,
      undo = self:format_start(flags, item.name),
    })
    return { state = "stopped" }, true
  end
  if verb == "start" and not item.stopped_by and IS_HOLDING[item.state] then
    return { state = "running", token = item.token }, false
  end
  local version = control.set("singleton", key, { action = ("%sed the %s"):format(verb, subject) })
  if not item.removed then
    return { state = "running", token = version }, true
  end
  item.state, item.stopped_by = "removed", nil
  return nil, true
end

local function order(self, verb, name, flags)
  if (name == nil) == (flags.all == nil) then
    cli.usage_error(
      ("%ss %s needs either the name of a %s or --all"):format(self.noun, verb, self.noun)
    )
  end
  control.list "singleton" -- This read brings the node up to date for the local reads that follow.
  local items, goals, changed = self:collect(survey.collect(), flags), {}, false
  if name then
    items = { self:find(verb, items, name) }
  end
  for _, item in ipairs(items) do
    -- --all must not undo the decision of another operator.
    local refusal, remedy = find_refusal(self, verb, item, flags)
    if refusal and name then
      cli.fail(
        "rejected",
        ("cannot %s %s: %s"):format(verb, name, refusal),
        "moonkeeper " .. remedy
      )
    elseif not refusal then
      local goal, has_effect = give_order(self, verb, item, flags)
      goals[item.name], changed = goal, changed or has_effect
    end
  end
  local outcomes = self:wait(verb, flags, goals)
  for i, item in ipairs(items) do
    items[i] = outcomes[item.name] or item
  end
  self:report(verb, items, changed, not name)
end

local ORDERS = {
  {
    "stop",
    "stop a %s until it is started again",
    "Stop a %s gracefully and wait for it. It stays stopped through failovers and deployments.",
  },
  {
    "start",
    "start a stopped or failing %s",
    "Start a %s that is not running, without waiting for a backoff, and wait until it has stayed up.",
  },
  {
    "restart",
    "restart a %s on the same node",
    "Stop a %s gracefully, start it again and wait until it has stayed up.",
  },
}

--- Appends the subcommands stop, start and restart to a command. `flag` is an optional flag for them.
function View:add_orders(command, flag)
  for _, entry in ipairs(ORDERS) do
    local verb, summary, about = table.unpack(entry)
    table.insert(command, {
      name = verb,
      arguments = "NAME|--all",
      max = 1,
      flags = { ALL, flag },
      summary = summary:format(self.noun),
      about = about:format(self.noun),
      run = function(args, flags)
        order(self, verb, args[1], flags)
      end,
    })
  end
end

--- Appends the subcommand list, followed by those of add_orders(). Returns the command.
function View:add_commands(command, flag)
  table.insert(command, {
    name = "list",
    arguments = "[NAME]",
    max = 1,
    flags = { flag },
    summary = ("list %ss with their state and node"):format(self.noun),
    about = ("List each %s with its state, its node and its latest failure."):format(self.noun),
    run = function(args, flags)
      list(self, args[1], flags)
    end,
  })
  self:add_orders(command, flag)
  return command
end

return View
