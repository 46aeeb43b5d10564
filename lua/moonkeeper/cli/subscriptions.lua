-- moonkeeper subscriptions: lists and deletes durable subscriptions (mk.kv.subscribe).
local cli = require "moonkeeper.cli"

local function to_row(subscription)
  return {
    subscription.name,
    cli.to_json(subscription.prefix),
    subscription.app,
    subscription.lag,
    ("%.1f s"):format(subscription.lag_ms / 1000),
    subscription.bytes,
    subscription.max_bytes,
    subscription.on_full,
    { subscription.dropped, subscription.has_gap and "warn" or "plain" },
  }
end

local function print_list(subscriptions)
  cli.print_list(
    subscriptions,
    "SUBSCRIPTION|PREFIX|APP|>LAG|>AGE|>BYTES|>LIMIT|ON FULL|>DROPPED",
    to_row
  )
end

local function list()
  cli.call("barrier", cli.timeout_ms()) -- The status is local, so the node must first catch up.
  print_list(cli.call("status").subscriptions)
end

local function delete(args)
  local name = args[1]
  local changed = false
  -- One command discards only a part of a large backlog. The last one deletes the subscription
  -- itself.
  repeat
    local reply =
      cli.check_deletion(cli.request_machine("propose", "kv", "unsubscribe", { name = name }))
    if reply then
      changed = true
    end
  until not reply or not reply.more
  cli.confirm_quietly(
    { deleted = name, changed = changed },
    changed and "deleted subscription %s" or "nothing was deleted: there is no subscription %s",
    name
  )
end

return {
  synopsis = "subscriptions list|delete ...",
  about = "Manage the durable subscriptions that apps create with mk.kv.subscribe.",
  print_list = print_list, -- also used by `status`
  {
    name = "list",
    run = list,
    summary = "list subscriptions and their backlogs",
    about = "List subscriptions. LAG is the number of unacknowledged changes, and AGE is the age of the "
      .. "oldest one.",
  },
  {
    name = "delete",
    arguments = "NAME",
    min = 1,
    run = delete,
    summary = "delete a subscription and its backlog",
    about = "Delete a subscription and discard its undelivered changes. Also remove it from its "
      .. "app, which otherwise creates it again after a restart or a change of leader.",
  },
}
