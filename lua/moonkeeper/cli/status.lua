-- moonkeeper status: queries every member and prints one table. Lag, round-trip time and lease come from
-- the leader.
local cli = require "moonkeeper.cli"
local inventory = require "moonkeeper.cli.apps.inventory"
local problems = require "moonkeeper.cli.problems"
local survey = require "moonkeeper.cli.survey"
local mk = require "moonkeeper"
local subscriptions = require "moonkeeper.cli.subscriptions"

local CLOCK_SKEW_MAX_MS, LAG_WARNING_ENTRIES = 10000, 1000
local ROLE_STYLES = { leader = "good", follower = "plain", learner = "plain" }
local NONE = { "-", "dim" }

-- ---- collection ----------------------------------------------------------------------------------

local function find_peer(status, id)
  for _, peer in ipairs(status.peers) do
    if peer.id == id then return peer end
  end
end

-- ---- warnings ------------------------------------------------------------------------------------

-- Warns if too few voters have disk space to commit a command.
local function print_writes_blocked(nodes)
  local voters, full = 0, 0
  for _, node in ipairs(nodes) do
    if node.voter then voters = voters + 1 end
    if node.voter and node.status and node.status.disk.full then full = full + 1 end
  end
  if full > 0 and voters - full <= voters // 2 then
    cli.alert("bad", "writes are blocked: the disks of %d of %d voters are full", full, voters)
  end
end

-- Warns about wall clocks far from the median. Skew affects only timestamps and cron schedules.
local function print_clock_skew(nodes)
  local offsets_ms = {}
  for _, node in ipairs(nodes) do offsets_ms[#offsets_ms + 1] = node.clock_offset_ms end
  table.sort(offsets_ms)
  local median_ms = offsets_ms[#offsets_ms // 2 + 1]
  for _, node in ipairs(nodes) do
    local skew_ms = node.status and node.clock_offset_ms - median_ms or 0
    if math.abs(skew_ms) > CLOCK_SKEW_MAX_MS then
      cli.alert("warn", "%s: clock is %d s %s the other nodes; synchronize it (timedatectl), because cron "
        .. "schedules use the leader's time", node.id, math.abs(skew_ms) // 1000,
        skew_ms > 0 and "ahead of" or "behind")
    end
  end
end

local function print_node_problems(status)
  local id, quota = status.id, status.state.quota
  if status.wait_reason then cli.alert("warn", "%s has not joined a cluster: %s", id, status.wait_reason) end
  if status.disk.full then
    cli.alert("bad", "%s: disk is full; the node rejects commands and avoids leadership until space is freed",
      id)
  end
  if status.quarantine then cli.alert("bad", "%s is quarantined: %s", id, status.quarantine.message) end
  for _, peer in ipairs(status.peers) do
    if peer.duplicate then cli.alert("warn", "%s rejected a clone: %s", id, peer.duplicate) end
  end
  for _, warning in ipairs(quota and quota.warnings or {}) do cli.alert("warn", "%s: %s", id, warning) end
  if status.stuck then cli.alert("bad", "%s is stuck: %s", id, status.stuck.message) end
end

local function print_problems(cluster)
  if cluster.contacted.diverged then cli.alert("bad", "%s", cluster.contacted.diverged.message) end
  print_writes_blocked(cluster.nodes)
  print_clock_skew(cluster.nodes)
  for _, node in ipairs(cluster.nodes) do
    local peer = find_peer(cluster.leader or cluster.contacted, node.id)
    if peer and peer.error then cli.alert("bad", "%s is unhealthy: %s", node.id, peer.error) end
    if node.status then print_node_problems(node.status) end
  end
  problems.print(cluster.statuses)
  inventory.print_differences(cluster)
end

local function print_unreachable_hints(cluster)
  local quorum = cluster.contacted.quorum
  if #cluster.statuses < quorum then
    cli.printf("  try: starting nodes until %d are reachable, and running moonkeeper status on another host "
      .. "in case this one is partitioned. Only if a majority is permanently lost: moonkeeper recover",
      quorum)
  end
  for _, node in ipairs(cluster.nodes) do
    if cluster.leader and not node.status then
      cli.printf("  try: starting %s and checking its log. If its host has a new address, use "
        .. "moonkeeper members update. If its host or disk is permanently lost: "
        .. "moonkeeper members replace %s", node.id, node.id)
    end
  end
end

-- ---- output formats ------------------------------------------------------------------------------

local function format_uptime(ms)
  local seconds = ms // 1000
  if seconds < 60 then return ("%.1f s"):format(ms / 1000) end
  if seconds < 3600 then return ("%d m %02d s"):format(seconds // 60, seconds % 60) end
  return ("%d h %02d m"):format(seconds // 3600, seconds // 60 % 60)
end

local function to_row(node, leader)
  local status = node.status
  if not status then
    local role = node.client ~= "" and "unreachable" or "unknown"
    return { node.id, { role, "bad" }, NONE, NONE, NONE, NONE, NONE, NONE, node.client }
  end
  local peer = leader and find_peer(leader, node.id) or {}
  return {
    node.id, { status.role, ROLE_STYLES[status.role] or "warn" }, status.term, status.commit_index,
    peer.lag and { peer.lag, peer.lag > LAG_WARNING_ENTRIES and "warn" or "plain" } or NONE,
    peer.rtt_us and ("%.2f ms"):format(peer.rtt_us / 1000) or NONE,
    status == leader and status.lease_remaining_ms .. " ms" or NONE,
    format_uptime(status.uptime_ms), node.client,
  }
end

-- Lists each singleton with its latest known holder and the states of the other candidates.
local function print_singletons(statuses)
  local by_name, rows = {}, {}
  for _, status in ipairs(statuses) do
    for _, app in ipairs(status.apps) do
      for _, singleton in ipairs(app.singletons) do
        local entry = by_name[singleton.name] or { others = {} }
        by_name[singleton.name] = entry
        if (singleton.token or 0) > (entry.token or 0) then
          entry.holder, entry.token = singleton.holder, singleton.token
        end
        if singleton.state ~= "running" then
          table.insert(entry.others, ("%s (%s)"):format(status.id, singleton.state))
        end
      end
    end
  end
  for name, entry in pairs(by_name) do
    local others = table.concat(entry.others, ", ")
    rows[#rows + 1] = { name, entry.holder or { "none", "bad" }, entry.token or NONE, others }
  end
  if #rows == 0 then return end
  table.sort(rows, function(a, b) return a[1] < b[1] end)
  cli.printf ""
  cli.table("SINGLETON|HOLDER|>TOKEN|OTHER CANDIDATES", rows)
end

local printers = {}

function printers.table(cluster)
  local contacted, rows = cluster.contacted, {}
  for i, node in ipairs(cluster.nodes) do rows[i] = to_row(node, cluster.leader) end
  cli.table("NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS", rows)
  local backlogs = (cluster.leader or contacted).subscriptions
  if #backlogs > 0 then
    io.write "\n"
    subscriptions.print_list(backlogs)
  end
  print_singletons(cluster.statuses)
  cli.printf("\ncluster %s: %d of %d nodes reachable, quorum is %d%s", contacted.cluster, #cluster.statuses,
    #cluster.nodes, contacted.quorum, cluster.leader and "" or "; there is no leader")
  print_problems(cluster)
  if not contacted.wait_reason then print_unreachable_hints(cluster) end
end

function printers.json(cluster)
  local nodes = {}
  for i, node in ipairs(cluster.nodes) do
    nodes[i] = node.status or { id = node.id, client = node.client, role = mk.null }
  end
  local leader = cluster.leader and cluster.leader.id or mk.null
  cli.print { cluster = cluster.contacted.cluster, leader = leader, nodes = nodes }
end

function printers.simple(cluster)
  for _, node in ipairs(cluster.nodes) do
    cli.printf("%s %s", node.id, node.status and node.status.role or "unreachable")
  end
end

local function run()
  local cluster = survey.collect()
  printers[cli.output](cluster)
  if not cluster.leader then cli.exit(cli.EXIT_NO_LEADER) end
  for _, node in ipairs(cluster.nodes) do
    if not node.status or node.status.health_error then cli.exit(cli.EXIT_ERROR) end
  end
end

return {
  synopsis = "status", run = run,
  about = "Show the role, term, commit index, lag, round-trip time and lease of every node, followed by any "
    .. "problems. Exits with status 3 if there is no leader, or with status 1 if a member is unreachable, "
    .. "waiting to join, quarantined, stuck or out of disk space.",
}
