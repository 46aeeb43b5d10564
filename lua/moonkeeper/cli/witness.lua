-- moonkeeper witness: declares the voters that run no work. The app manager of such a node follows
-- the record.
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"

local ADD <const> = true
local REMOVE <const> = false

local function is_witness(id)
  return control.get_state("node", id .. "/witness") ~= nil
end

-- Exits unless another voter would remain that is not a witness.
local function check_addition(id)
  for _, member in ipairs(cli.call("status").members) do
    if member.voter and member.id ~= id and not is_witness(member.id) then
      return
    end
  end
  cli.fail(
    "rejected",
    ("cannot make %s a witness: no voter would remain to run work"):format(id),
    "Add another member first"
  )
end

local function change(id, is_added)
  local was_witness = is_witness(id)
  -- A former member may have left its record behind, and it must be possible to remove that record.
  if not was_witness then
    control.require_member("change the role of", id)
  end
  if is_added and not was_witness then
    check_addition(id)
    control.set("node", id .. "/witness", {
      state = "witness",
      subject = "node " .. id,
      action = ("made %s a witness"):format(id),
      undo = "witness remove " .. id,
    })
  elseif was_witness and not is_added then
    -- A record without a `state` ends the role.
    control.set("node", id .. "/witness", { action = ("let the witness %s run work"):format(id) })
  end
  cli.confirm(
    { node = id, witness = is_added, changed = is_added ~= was_witness },
    is_added and "%s is a witness" or "%s is not a witness",
    id
  )
end

return {
  synopsis = "witness add|remove NODE",
  about = "Manage witnesses. A witness votes and stores the replicated state, but runs no deployed apps, "
    .. "jobs or singletons, and hands the leadership to another node. moonkeeper status lists them.",
  {
    name = "add",
    arguments = "NODE",
    summary = "make a node a witness",
    min = 1,
    run = function(args)
      change(args[1], ADD)
    end,
    about = "Make NODE a witness. Its deployed apps stop at once, so drain it first if it is running jobs.",
  },
  {
    name = "remove",
    arguments = "NODE",
    summary = "let a witness run work again",
    min = 1,
    run = function(args)
      change(args[1], REMOVE)
    end,
    about = "Let NODE run apps and lead again.",
  },
}
