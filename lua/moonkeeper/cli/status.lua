-- moonkeeper status: queries every member and prints one table. Lag, round-trip time and lease come from
-- the leader.
local cli = require "moonkeeper.cli"
local inventory = require "moonkeeper.cli.apps.inventory"
local problems = require "moonkeeper.cli.problems"
local survey = require "moonkeeper.cli.survey"
local mk = require "moonkeeper"
local subscriptions = require "moonkeeper.cli.subscriptions"

local LAG_WARNING_ENTRIES = 1000
local SETTLE_ATTEMPTS, SETTLE_DELAY_MS = 10, 100
local TRANSIENT_PROBLEMS = { no_leader = true, catching_up = true, app_starting = true }
local ROLE_STYLES = { leader = "good", follower = "plain", learner = "plain" }
local NONE = { "-", "dim" }

-- ---- collection ----------------------------------------------------------------------------------

local function has_problem(cluster, matches)
  for _, status in ipairs(cluster.statuses) do
    for _, problem in ipairs(status.problems) do
      if matches(problem) then return true end
    end
  end
  return false
end

local function is_transient(problem) return TRANSIENT_PROBLEMS[problem.code] end
local function is_failure(problem) return problem.severity ~= "warning" end

-- Members learn the result of an election at different times, so this function waits briefly until all
-- members know the result.
local function collect_settled()
  local cluster = survey.collect()
  for _ = 1, SETTLE_ATTEMPTS do
    local is_complete = cluster.leader and #cluster.statuses == #cluster.nodes
    if not (is_complete and has_problem(cluster, is_transient)) then break end
    cli.sleep(SETTLE_DELAY_MS)
    cluster = survey.collect()
  end
  return cluster
end

local function find_peer(status, id)
  for _, peer in ipairs(status.peers) do
    if peer.id == id then return peer end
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
    local address = node.client ~= "" and node.client or { "unknown", "dim" }
    return { node.id, { "unreachable", "bad" }, NONE, NONE, NONE, NONE, NONE, NONE, address }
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

-- The holder's key remains until its lease expires, which can be long after the work has stopped.
local function format_holder(entry)
  if not entry.holder then return { "none", "bad" } end
  local state = entry.states[entry.holder]
  if state == "running" then return entry.holder end
  return { ("%s (%s)"):format(entry.holder, state and "not running" or "unconfirmed"), "bad" }
end

local function format_candidates(entry)
  local others = {}
  for id, state in pairs(entry.states) do
    if id ~= entry.holder and state ~= "running" then others[#others + 1] = ("%s (%s)"):format(id, state) end
  end
  table.sort(others)
  return table.concat(others, ", ")
end

-- Lists each singleton with its latest known holder and the states of the other candidates.
local function print_singletons(statuses)
  local by_name, rows = {}, {}
  for _, status in ipairs(statuses) do
    for _, app in ipairs(status.apps) do
      for _, singleton in ipairs(app.singletons) do
        local entry = by_name[singleton.name] or { states = {} }
        by_name[singleton.name] = entry
        if (singleton.token or 0) > (entry.token or 0) then
          entry.holder, entry.token = singleton.holder, singleton.token
        end
        if entry.states[status.id] ~= "running" then entry.states[status.id] = singleton.state end
      end
    end
  end
  for name, entry in pairs(by_name) do
    rows[#rows + 1] = { name, format_holder(entry), entry.token or NONE, format_candidates(entry) }
  end
  if #rows == 0 then return end
  table.sort(rows, function(a, b) return a[1] < b[1] end)
  cli.printf ""
  cli.table("SINGLETON|HOLDER|>TOKEN|OTHER CANDIDATES", rows)
end

-- Lists the while_leader hooks that are enabled on the leader, such as the cron scheduler and leader-bound
-- workers.
local function print_leader_work(leader)
  local rows = {}
  for _, hook in ipairs(survey.ask(leader, "hooks") or {}) do
    if hook.event == "while_leader" and hook.state == "on" then
      rows[#rows + 1] = { hook.name, hook.app, leader.id }
    end
  end
  if #rows == 0 then return end
  table.sort(rows, function(a, b) return a[2] .. "/" .. a[1] < b[2] .. "/" .. b[1] end)
  cli.printf ""
  cli.table("LEADER-ONLY WORK|APP|NODE", rows)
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
  for _, node in ipairs(cluster.nodes) do
    if cluster.leader and node.status == cluster.leader then print_leader_work(node) end
  end
  print_singletons(cluster.statuses)
  cli.printf("\ncluster %s: %d of %d nodes reachable, quorum is %d%s", contacted.cluster, #cluster.statuses,
    #cluster.nodes, contacted.quorum, cluster.leader and "" or "; there is no leader")
  problems.print(cluster.statuses)
  inventory.print_differences(cluster)
  inventory.print_anonymous_errors(cluster)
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
  local cluster = collect_settled()
  printers[cli.output](cluster)
  if not cluster.leader then cli.exit(cli.EXIT_NO_LEADER) end
  if #cluster.statuses < #cluster.nodes or has_problem(cluster, is_failure) then cli.exit(cli.EXIT_ERROR) end
end

return {
  synopsis = "status", run = run,
  about = "Show the role, term, commit index, lag, round-trip time and lease of every node, followed by the "
    .. "location of leader-only work and singletons, and any problems. Exits with status 3 if there is no "
    .. "leader, or with status 1 if a member is unreachable or has a problem other than a warning. See "
    .. "moonkeeper help problems.",
}
