-- Revokes a lease without waiting, also if the cluster is out of reach for now. The app manager
-- then makes further attempts, even after a restart of the node; see apps.manager.revocations.
local core = require "moonkeeper.core"

local EVENT = "moonkeeper.revocation"

local revocation = {}

--- Leaves the revocation to the app manager. Nothing may depend on the lease anymore.
---@param lease revocations.Lease
function revocation.hand_over(lease)
  core.emit(EVENT, lease)
end

---@param lease revocations.Lease
---@param needs_fallback boolean
local function propose(lease, needs_fallback)
  local request_id = core.notify("propose", "kv", "lease_revoke", { id = lease.id }, {})
  if needs_fallback then
    core.emit_on_failure(request_id, EVENT, { payload = lease })
  end
end

--- Proposes the revocation. With `needs_fallback`, a failed proposal is handed over.
---@param lease revocations.Lease
---@param needs_fallback boolean
function revocation.send(lease, needs_fallback)
  core.call_atomic(propose, lease, needs_fallback)
end

return revocation
