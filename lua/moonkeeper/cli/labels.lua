-- moonkeeper labels: lists and changes the labels of the nodes, which the placement of jobs refers
-- to.
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local mk = require "moonkeeper"

local ADD <const> = true
local REMOVE <const> = false
local LABELS_MAX = 256
local LABEL_BYTES_MAX = 128

-- Returns the labels in a control record, which may be nil. Anything that is not a label is
-- ignored, so that a change repairs the record.
local function labels_of(record)
  local labels = mk.array {}
  if not record or type(record.labels) ~= "table" then
    return labels
  end
  for _, label in ipairs(record.labels) do
    if type(label) == "string" then
      labels[#labels + 1] = label
    end
  end
  return labels
end

local function print_nodes(nodes)
  cli.print_list(nodes, "NODE|LABELS", function(node)
    return { node.id, node.labels[1] and table.concat(node.labels, " ") or { "-", "dim" } }
  end)
end

local function list(_, flags)
  local records = control.list("node", flags.read)
  local nodes = mk.array {}
  for _, member in ipairs(cli.call "members") do
    if not member.invited then
      nodes[#nodes + 1] = { id = member.id, labels = labels_of(records[member.id .. "/labels"]) }
    end
  end
  table.sort(nodes, function(a, b)
    return a.id < b.id
  end)
  print_nodes(nodes)
end

local function check_label(label)
  if #label <= LABEL_BYTES_MAX and label:find "^%w[%w_.=/-]*$" then
    return
  end
  cli.usage_error(
    (
      'invalid label "%s": must be at most %d letters, digits and the characters _ . = / -, '
      .. "starting with a letter or digit"
    ):format(label, LABEL_BYTES_MAX)
  )
end

-- Returns the sorted labels that result from adding or removing `names`. Exits if there are too
-- many.
local function apply(current, names, is_added)
  local set = {}
  local labels = mk.array {}
  for _, label in ipairs(current) do
    set[label] = true
  end
  for _, label in ipairs(names) do
    if is_added then
      set[label] = true
    else
      set[label] = nil
    end
  end
  for label in pairs(set) do
    labels[#labels + 1] = label
  end
  if #labels > LABELS_MAX then
    cli.fail("too_large", ("cannot add the labels: a node can have at most %d"):format(LABELS_MAX))
  end
  table.sort(labels)
  return labels
end

-- Adds or removes labels in the node's control record. Returns its labels, and whether they have
-- changed.
local function update_record(id, names, is_added)
  local format = is_added and "added the labels %s to %s" or "removed the labels %s from %s"
  local action = format:format(table.concat(names, ", "), id)
  while true do -- Another operator may change the labels at the same time.
    local record, version = control.get("node", id .. "/labels")
    -- A former member may have left its record behind, and it must be possible to remove those
    -- labels.
    if is_added or not record then
      control.require_member("label", id)
    end
    local labels = apply(labels_of(record), names, is_added)
    local stored = record and record.labels
    local is_unchanged = cli.to_json(labels) == cli.to_json(stored or mk.array {})
    if is_unchanged then
      return labels, false
    end
    -- The write returns nil if the record no longer has this version. 0 stands for no record.
    if control.set("node", id .. "/labels", { labels = labels, action = action }, version or 0) then
      return labels, true
    end
  end
end

local function change(args, is_added)
  local id = args[1]
  local names = table.move(args, 2, #args, 1, {})
  for _, label in ipairs(names) do
    check_label(label)
  end
  local labels, changed = update_record(id, names, is_added)
  if cli.output == "json" then
    return cli.print { id = id, labels = labels, changed = changed }
  end
  if not changed then
    cli.note(("the labels of %s are unchanged"):format(id))
  end
  print_nodes(mk.array { { id = id, labels = labels } })
end

return {
  synopsis = "labels list|add|remove ...",
  about = "Manage the labels of the nodes. A job, worker, task or singleton with the setting `labels` runs "
    .. "only on nodes that have all of those labels. Labels are replicated and take effect at once.",
  {
    name = "list",
    summary = "list the labels of all nodes",
    run = list,
    flags = { cli.READ_FLAG },
    about = "List the labels of all members.",
  },
  {
    name = "add",
    arguments = "NODE LABEL...",
    summary = "add labels to a node",
    min = 2,
    max = 1 + LABELS_MAX,
    run = function(args)
      change(args, ADD)
    end,
    about = "Add labels to NODE. A label is a word such as ssd or zone=east.",
  },
  {
    name = "remove",
    arguments = "NODE LABEL...",
    summary = "remove labels from a node",
    min = 2,
    max = 1 + LABELS_MAX,
    run = function(args)
      change(args, REMOVE)
    end,
    about = "Remove labels from NODE. Singletons and workers that require one of them stop on the node; "
      .. "cron runs and tasks that have started finish.",
  },
}
