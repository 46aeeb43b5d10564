-- Users and their permissions. Installed by the first `moonkeeper users add`.
--
--   st.users[name]        { token, permissions, added_ms }
--   st.count              number of users
--   st.old_tokens[name]   { token, deadline }: a rotated token during its grace period
--   st.deadlines[key]     user names, ordered by the deadline of their old token (cluster time)
--
-- A token is stored as { hash, login_key }: its SHA-256 and its public key (src/net/rpc/login.h).
-- Neither is sufficient to authenticate. Permissions are defined in src/auth/permissions.h; unknown
-- ones grant nothing.
--
-- After a release, any edit to this file, even to a comment, requires a new state machine version.

local error = error
local type = type
local format = string.format
local only = mk.only

local USERS_MAX = 1000
local PAGE_USERS_MAX = 100
local NAME_BYTES_MAX = 64
local HASH_BYTES = 32
local KEY_BYTES = 32
local GRACE_MS_MAX = 366 * 24 * 3600 * 1000
local PERMISSIONS_MAX = 64 -- per user
local PERMISSIONS_BYTES_MAX = 4096 -- per user

-- Field positions in the records of st.users and st.old_tokens.
local TOKEN <const> = 1
local PERMISSIONS <const> = 2
local ADDED_MS <const> = 3
local DEADLINE <const> = 2 -- of an old token

local function reject(message)
  error({ code = "rejected", message = message })
end

local function check_name(name)
  if type(name) ~= "string" or #name > NAME_BYTES_MAX or not name:find("^[%w_.-]+$") then
    reject(
      format("user name must consist of 1 to %d letters, digits, '_', '.' and '-'", NAME_BYTES_MAX)
    )
  end
end

local function check_permissions(permissions)
  local bytes = 0
  if type(permissions) ~= "table" or #permissions > PERMISSIONS_MAX then
    reject(format("permissions must be a list of at most %d strings", PERMISSIONS_MAX))
  end
  for i = 1, #permissions do
    if type(permissions[i]) ~= "string" then
      reject("each permission must be a string")
    end
    bytes = bytes + #permissions[i]
  end
  if bytes > PERMISSIONS_BYTES_MAX then
    reject(format("a user's permissions must not exceed %d bytes", PERMISSIONS_BYTES_MAX))
  end
end

-- Returns the stored form of the token in the arguments. Without a login key, the token works only
-- as a bearer token.
local function read_token(args)
  local hash = args.hash
  local key = args.login_key
  if type(hash) ~= "string" or #hash ~= HASH_BYTES then
    reject(format("hash must be %d bytes long", HASH_BYTES))
  end
  if key ~= nil and (type(key) ~= "string" or #key ~= KEY_BYTES) then
    reject(format("login_key must be %d bytes long", KEY_BYTES))
  end
  return { hash = hash, login_key = key }
end

local function require_user(st, name)
  check_name(name)
  return st.users[name] or error({ code = "not_found", message = format("no such user: %s", name) })
end

-- Returns a key of st.deadlines. The fixed width makes the keys sort by deadline.
local function deadline_key(deadline, name)
  return format("%016x%s", deadline, name)
end

local function revoke_old_token(st, name)
  local old = st.old_tokens[name]
  if old then
    st.deadlines[deadline_key(old[DEADLINE], name)] = nil
    st.old_tokens[name] = nil
  end
end

-- { name =, hash =, login_key =, permissions = { "write a/", ... } }: adds a user.
local function add(st, args, meta)
  only(args, "name hash login_key permissions")
  local name = args.name
  check_name(name)
  check_permissions(args.permissions)
  local token = read_token(args)
  if st.users[name] then
    error({ code = "exists", message = format("user %s already exists", name) })
  end
  if st.count >= USERS_MAX then
    reject(format("cannot add more than %d users", USERS_MAX))
  end
  st.users[name] = { token, args.permissions, meta.wall_ms }
  st.count = st.count + 1
  return { name = name }
end

-- { name =, permissions = }: replaces the permissions. The user keeps its tokens and leases.
local function update(st, args)
  only(args, "name permissions")
  local user = require_user(st, args.name)
  check_permissions(args.permissions)
  user[PERMISSIONS] = args.permissions
  return { name = args.name }
end

-- { name = }: removes a user and revokes its tokens.
local function remove(st, args)
  only(args, "name")
  require_user(st, args.name)
  revoke_old_token(st, args.name)
  st.users[args.name] = nil
  st.count = st.count - 1
  return { name = args.name }
end

-- { name =, hash =, login_key =, grace_ms = }: replaces the user's token. The replaced token stays
-- valid for grace_ms. A token left from an earlier rotation is revoked immediately.
local function rotate(st, args, meta)
  only(args, "name hash login_key grace_ms")
  local name = args.name
  local grace_ms = args.grace_ms
  local user = require_user(st, name)
  local token = read_token(args)
  if math.type(grace_ms) ~= "integer" or grace_ms < 0 or grace_ms > GRACE_MS_MAX then
    reject("cannot rotate the token: the grace period must be between 0 and 366 days")
  end
  revoke_old_token(st, name)
  if grace_ms > 0 then
    local deadline = meta.cluster_time_ms + grace_ms
    st.old_tokens[name] = { mk.copy(user[TOKEN]), deadline }
    st.deadlines[deadline_key(deadline, name)] = name
  end
  user[TOKEN] = token
  return { name = name }
end

-- Returns the name of the user whose old token expires first, or nil.
local function next_to_expire(st)
  local step, deadlines, start = mk.range(st.deadlines, "")
  local _, name = step(deadlines, start)
  return name
end

-- Returns the time in milliseconds until the next grace period ends, or nil.
local function wake(st, meta)
  local name = next_to_expire(st)
  return name and st.old_tokens[name][DEADLINE] - meta.cluster_time_ms
end

-- Revokes one token whose grace period has ended. Proposed by the leader when wake() is due.
local function expire(st, _, meta)
  local left_ms = wake(st, meta)
  if not left_ms or left_ms > 0 then
    return {}
  end
  local name = next_to_expire(st)
  revoke_old_token(st, name)
  return { name = name }
end

-- { after =, hashes = }: returns a page of users in name order. If the reply includes `next`, pass
-- it as `after` to continue. Nodes set hashes = true to include the token hashes.
local function list(st, args)
  only(args, "after hashes")
  local users = mk.array({})
  local count = 0
  local after = args.after
  if after ~= nil then
    check_name(after)
  end
  for name, user in mk.range(st.users, after or "") do
    if name ~= after then
      if count == PAGE_USERS_MAX then
        return { users = users, next = users[count].name }
      end
      count = count + 1
      local row =
        { name = name, permissions = mk.copy(user[PERMISSIONS]), added_ms = user[ADDED_MS] }
      if args.hashes then
        local old = st.old_tokens[name]
        row.token, row.old_token = mk.copy(user[TOKEN]), old and mk.copy(old[TOKEN])
      end
      users[count] = row
    end
  end
  return { users = users }
end

return {
  name = "mk.users",
  version = 3,
  init = function(st)
    st.users, st.count, st.old_tokens, st.deadlines = {}, 0, {}, {}
  end,
  apply = { add = add, update = update, remove = remove, rotate = rotate, wake = expire },
  query = { list = list },
  wake = wake,
}
