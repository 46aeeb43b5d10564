-- moonkeeper snapshot: manages the snapshots of a single node.
local cli = require "moonkeeper.cli"

local function describe(snapshot)
  return ("snapshot up to entry %d (term %d), %d bytes"):format(
    snapshot.index,
    snapshot.term,
    snapshot.bytes
  )
end

local function print_value(snapshot)
  cli.print(cli.output == "json" and snapshot or snapshot.index)
end

local actions = {}

function actions.save()
  -- The status only tells whether the snapshot is new. A user with just the permission "backup" may
  -- not read it, so an error is ignored.
  local status = cli.request "status"
  local snapshot = cli.decode(cli.call("snapshot", cli.timeout_ms()))
  snapshot.changed = not status or status.snapshot.index ~= snapshot.index
  if cli.output ~= "table" then
    return print_value(snapshot)
  end
  cli.printf("saved %s", describe(snapshot))
end

function actions.status()
  local node = cli.call "status"
  local snapshot = node.snapshot
  if cli.output ~= "table" then
    return print_value(snapshot)
  end
  local summary = node.id .. " has no snapshot yet"
  if snapshot.index ~= 0 then
    summary = ("%s: %s, %.1f s old"):format(node.id, describe(snapshot), snapshot.age_ms / 1000)
  end
  cli.printf(
    "%s; the log begins at %d and ends at %d",
    summary,
    snapshot.first_index,
    node.last_index
  )
  if snapshot.saving then
    print "a new snapshot is being saved"
  end
  if snapshot.installing then
    print "a snapshot from the leader is being installed"
  end
end

function actions.resync()
  if cli.endpoints and cli.endpoints:find "," then
    cli.usage_error "snapshot resync requires a single node: use --endpoints HOST:PORT"
  end
  cli.call "snapshot_resync"
  cli.confirm_quietly(
    { changed = true },
    "resync from another node started; check progress with moonkeeper status"
  )
end

local function run(args)
  local action = actions[args[1]]
  if not action then
    cli.usage_error(
      ('unknown snapshot subcommand "%s"; expected save, status or resync'):format(args[1])
    )
  end
  action()
end

return {
  synopsis = "snapshot save|status|resync",
  min = 1,
  run = run,
  keywords = cli.keywords(actions),
  about = [[
  save     Snapshot the contacted node's applied state, waiting up to --timeout.
  status   Show the latest snapshot and the retained log range.
  resync   Discard the node's state and resync from another node. Use this when
           moonkeeper status reports that its state has diverged.]],
}
