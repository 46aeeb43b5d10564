-- The files of a service on this host. They change as one: after a crash at any point, read() finds
-- a complete set of destinations, and a complete set of last good contents. All functions raise
-- errors.
--
-- Each file that participates in an update has an *undo file*, .NAME.mk-undo. It is either empty,
-- or has a line "mode=MODE" and the last good text; MODE is empty if there was no file. The undo
-- files define the state:
--
--   State      Undo files            Meaning                                          Reached by
--   settled    none                  The service uses the destinations.               commit()
--   untried    some, none is empty   The service has not accepted the destinations.   stage()
--   good       at least one empty    The destinations are good, but need a reload.    restore()
--
-- A single write therefore moves all files between `untried` and `good`. Release 0.9 reads the undo
-- files too, so their format is fixed. Further facts are *notes*, .NAME.mk-NOTE, which exist only
-- beside an undo file:
--
--   mixed    Several destinations are being replaced, and may not match each other.
--   reload   The unit was running when a reload began, and has not been seen running since.
--   owner    The ownership of the last good file.
--   kept     The hash of a destination that stays untried. If someone replaces that, the edit
--            counts as good.
--
-- These hidden files are beside the destination, unless it is *exposed*: root would then obey files
-- that another account can plant. In that case, they are in the node's own directory. Checking
-- their owner would not suffice, because that account can also rename a file of root.
--
-- A *destination* is the file that a template produces, and a `set` is a list of template.File. An
-- update calls read(), want() and stage(), and reloads the service. It then calls commit(), or
-- restore() if the reload has failed.
local mk = require "moonkeeper"
local failure = require "template.failure"

local job = mk.unstable.job

local PRIVATE_MODE = "0600"
local PUBLIC_MODE = "0644"
local PRIVATE_DIRECTORY = "template"
local NOTES = { "mixed", "reload", "owner", "kept" }

---@class template.Content A file that does not exist has no fields.
---@field text string?
---@field sha256 string? Stands for the text of a destination that has not been read; see want().
---@field mode string?
---@field ownership string? "OWNER:GROUP". Either part can be empty, which leaves it unchanged.

---@class template.File
---@field spec template.Spec
---@field path string
---@field present template.Content The destination.
---@field good template.Content What the service has last accepted.
---@field wanted template.Content What stage() installs.
---@field has_wrong_owner boolean Whether the destination differed from `owner` or `group` when it was read.
---@field is_exposed boolean? Whether the hidden files are in the node's directory.
---@field hidden table<string, string> The undo file and the notes, by their suffix.

local files = {}

--- Returns the destination of a template on this host, with the node's ID in place of {node}.
function files.path(spec)
  return (spec.destination:gsub("{node}", { ["{node}"] = mk.info().id }))
end

-- ---- single files -------------------------------------------------------------------------------

-- Returns the path .NAME.mk-SUFFIX beside the destination. A file there resolves relative includes
-- like the destination, but matches neither * nor *.conf.
local function sibling(file, suffix)
  return (file.path:gsub("[^/]+$", ".%0.mk-" .. suffix))
end

-- Returns the result of a file operation, or raises its error. Only a write treats a missing file
-- as an error; any other operation then returns nil.
local function check_access(operation, result, err)
  if not err then
    return result
  elseif err.code == "not_found" and operation ~= "write" then
    return nil
  end
  local verb = operation == "is_exposed" and "inspect" or operation
  local message = ("cannot %s a file: %s"):format(verb, err.message)
  if err.code == "too_large" then -- The remedy about free space and permissions would not help.
    error(message, 0)
  end
  error(failure.new(message, failure.FILES))
end

-- Performs an operation as the template's user.
local function access(file, operation, path, ...)
  local spec = file.spec
  local result, err =
    mk.task.with_timeout(spec.timeout_ms, job.access_file, spec.user, operation, path, ...)
  return check_access(operation, result, err)
end

-- Performs an operation on the undo file or a note, wherever those are stored.
local function access_hidden(file, operation, suffix, ...)
  local path = sibling(file, suffix)
  if not file.is_exposed then
    return access(file, operation, path, ...)
  end
  local result, err =
    mk.task.with_timeout(file.spec.timeout_ms, mk.fs[operation], PRIVATE_DIRECTORY .. path, ...)
  return check_access(operation, result, err)
end

-- Writes the undo file or a note, or removes it if the text is nil.
local function set_hidden(file, suffix, text)
  if file.hidden[suffix] == text then
    return
  elseif text then
    access_hidden(file, "write", suffix, text, { mode = PRIVATE_MODE })
  else
    access_hidden(file, "remove", suffix)
  end
  file.hidden[suffix] = text
end

local function hash(text)
  return mk.hex.encode(mk.crypto.hash("sha256", text or ""))
end

-- Returns true if the setting `owner` or `group` is absent, or agrees with a file's name or numeric
-- ID.
local function matches_id(setting, name, id)
  return setting == nil or setting == name or setting == tostring(id)
end

local function set_ownership(file, ids)
  local spec = file.spec
  file.present.ownership = ids.uid .. ":" .. ids.gid
  file.has_wrong_owner = not matches_id(spec.owner, ids.owner, ids.uid)
    or not matches_id(spec.group, ids.group, ids.gid)
end

-- Reads the destination and its hidden files.
local function load(file)
  local spec = file.spec
  file.hidden = { undo = access_hidden(file, "read", "undo") }
  if file.hidden.undo then
    for _, name in ipairs(NOTES) do
      file.hidden[name] = access_hidden(file, "read", name)
    end
  end
  file.present = {}
  file.has_wrong_owner = false
  local info = access(file, "stat", file.path)
  if not info then
    return
  end
  file.present = { text = access(file, "read", file.path), mode = info.mode }
  if spec.owner or spec.group then
    local ids = access(file, "inspect", file.path)
    if ids then
      set_ownership(file, ids)
    end
  end
end

-- Like load(), from the entries of a survey for the destination and the undo file beside it.
-- Returns false unless the destination exists and is settled.
local function load_surveyed(file, destination, undo)
  if not destination.sha256 or not undo.is_missing then
    return false
  end
  file.is_exposed = undo.is_exposed
  if file.is_exposed and access_hidden(file, "read", "undo") then
    return false
  end
  file.hidden = {}
  file.present = { sha256 = destination.sha256, mode = destination.stat.mode }
  file.has_wrong_owner = false
  if file.spec.owner or file.spec.group then
    set_ownership(file, destination.inspect)
  end
  return true
end

-- Reads the files of a service, whose templates all have the same user.
local function load_all(set, may_survey)
  local paths = {}
  local needs_owner = false
  for _, file in ipairs(set) do
    table.insert(paths, file.path)
    table.insert(paths, sibling(file, "undo"))
    needs_owner = needs_owner or file.spec.owner ~= nil or file.spec.group ~= nil
  end
  local entries = may_survey and job.survey_files(set[1].spec.user, paths, needs_owner)
  for i, file in ipairs(set) do
    if not entries or not load_surveyed(file, entries[2 * i - 1], entries[2 * i]) then
      file.is_exposed = access(file, "is_exposed", file.path)
      load(file)
    end
  end
end

-- Returns the content that the undo file has saved. If there is none, or someone has edited a kept
-- destination, the present content counts as good.
local function find_last_good(file)
  local mode, text = (file.hidden.undo or ""):match "^mode=([0-7]*)\n(.*)"
  local is_edited = file.hidden.kept ~= nil and file.hidden.kept ~= hash(file.present.text)
  if not mode or is_edited then
    return file.present
  elseif mode == "" then -- The destination did not exist.
    return {}
  end
  return { text = text, mode = mode, ownership = file.hidden.owner or file.present.ownership }
end

local function is_installed(file, content)
  local present = file.present
  local has_ownership = content.ownership == nil or content.ownership == present.ownership
  return content.text == present.text and content.mode == present.mode and has_ownership
end

local function replace(file, content)
  if is_installed(file, content) then
    return
  elseif content.text then
    local options = { mode = content.mode, ownership = content.ownership }
    access(file, "write", file.path, content.text, options)
  else
    access(file, "remove", file.path)
  end
  file.present = content
end

--- Makes a text the wanted content, with the permissions that the settings ask for. A destination
--- that a survey has found is read only if it differs.
---@param file template.File
function files.want(file, text, has_secret)
  local spec = file.spec
  local sha256 = file.present.sha256
  if sha256 and sha256 == hash(text) then
    file.present.text = text
  elseif sha256 then
    load(file)
    file.good = find_last_good(file)
  end
  local wanted = { text = text, ownership = file.present.ownership }
  if spec.mode then
    wanted.mode = ("%04o"):format(tonumber(spec.mode, 8))
  elseif file.good.mode then
    wanted.mode = file.good.mode
  elseif has_secret then
    wanted.mode = PRIVATE_MODE
  else
    wanted.mode = PUBLIC_MODE -- The sandbox's umask would hide a new file.
  end
  local needs_owner = file.has_wrong_owner or not file.present.text
  local has_owner_setting = spec.owner or spec.group
  if needs_owner and has_owner_setting then
    wanted.ownership = (spec.owner or "") .. ":" .. (spec.group or "")
  end
  file.wanted = wanted
end

--- Corrects the mode and the ownership of a destination that already has the wanted text.
function files.apply_permissions(file)
  replace(file, file.wanted)
end

--- Calls fn(path) while a temporary file has the wanted text.
function files.with_temporary(file, fn)
  mk.task.scope(function()
    local path = sibling(file, "new")
    mk.task.defer(function()
      pcall(access, file, "remove", path)
    end)
    access(file, "write", path, file.wanted.text, { mode = PRIVATE_MODE })
    fn(path)
  end)
end

-- ---- sets of files ------------------------------------------------------------------------------

--- Returns the files that have an undo file, because their update is unfinished.
---@return template.File[]
function files.list_unfinished(set)
  local unfinished = {}
  for _, file in ipairs(set) do
    if file.hidden.undo then
      table.insert(unfinished, file)
    end
  end
  return unfinished
end

local function has_empty_undo_file(set)
  for _, file in ipairs(set) do
    if file.hidden.undo == "" then
      return true
    end
  end
  return false
end

function files.has_note(set, name)
  for _, file in ipairs(set) do
    if file.hidden[name] then
      return true
    end
  end
  return false
end

--- Adds a note that applies to the whole set, whose files must have undo files.
function files.add_note(set, name)
  set_hidden(set[1], name, "")
end

function files.remove_note(set, name)
  for _, file in ipairs(set) do
    set_hidden(file, name, nil)
  end
end

--- Returns the files that participate in an update: those with a new text, or with an unfinished
--- update. New permissions cause no update, but are part of one, because its reload may depend on
--- them.
---@return template.File[]
function files.list_pending(set)
  local pending = {}
  local needs_reload = false
  for _, file in ipairs(set) do
    if file.hidden.undo or file.wanted.text ~= file.present.text then
      needs_reload = true
    end
    if file.hidden.undo or not is_installed(file, file.wanted) then
      table.insert(pending, file)
    end
  end
  if not needs_reload then
    return {}
  end
  return pending
end

-- Installs one version of all files. A crash in between leaves the note `mixed`, which read()
-- repairs.
---@param version "wanted"|"good"
local function replace_all(set, version)
  files.remove_note(set, "kept")
  if #set > 1 then
    files.add_note(set, "mixed")
  end
  for _, file in ipairs(set) do
    replace(file, file[version])
  end
  files.remove_note(set, "mixed")
end

-- Enters the state `good`. All saved contents are discarded, because they would become outdated if
-- the app were removed in this state.
local function mark_good(set)
  for _, file in ipairs(set) do
    set_hidden(file, "undo", "")
    set_hidden(file, "owner", nil)
  end
end

--- Saves the last good contents of all files, and then installs the wanted ones.
function files.stage(set)
  for _, file in ipairs(set) do
    set_hidden(file, "undo", ("mode=%s\n"):format(file.good.mode or "") .. (file.good.text or ""))
    set_hidden(file, "owner", file.good.ownership)
  end
  replace_all(set, "wanted")
end

--- Like stage(), for files that may stay untried for a long time. The note `kept` reveals an edit
--- meanwhile.
function files.keep(set)
  files.stage(set)
  for _, file in ipairs(set) do
    set_hidden(file, "kept", hash(file.present.text))
  end
end

--- Returns true if keep() has installed the wanted contents, and they are still in place.
function files.are_kept(set)
  for _, file in ipairs(set) do
    if not file.hidden.kept or not is_installed(file, file.wanted) then
      return false
    end
  end
  return true
end

--- Installs the last good contents.
function files.restore(set)
  replace_all(files.list_unfinished(set), "good")
  mark_good(set)
end

--- Reads the files again after stage() has failed, because a failed write may have taken effect.
function files.refresh(set)
  for _, file in ipairs(set) do
    load(file)
  end
end

--- Records that the service has accepted the destinations.
function files.commit(set)
  -- If only some of the saved contents survived a crash, a later restore() would mix two versions.
  -- The first undo file invalidates them all, and is removed last.
  if #set > 1 then
    set_hidden(set[1], "undo", "")
  end
  for i = #set, 1, -1 do
    for _, name in ipairs(NOTES) do
      set_hidden(set[i], name, nil)
    end
    set_hidden(set[i], "undo", nil)
  end
end

--- Returns the files of the templates, which want their present contents. First repairs what a
--- crash has left between two states.
---@param specs template.Spec[]
---@param may_survey boolean False if the files may hang, which would delay those of other services.
---@return template.File[]
function files.read(specs, may_survey)
  local set = {}
  for i, spec in ipairs(specs) do
    set[i] = { spec = spec, path = files.path(spec) }
  end
  load_all(set, may_survey)
  local unfinished = files.list_unfinished(set)
  if has_empty_undo_file(set) then -- That invalidates the others, which a crash may have left.
    mark_good(unfinished)
  end
  for _, file in ipairs(set) do
    file.good = find_last_good(file)
  end
  if files.has_note(unfinished, "mixed") then
    files.restore(unfinished)
    files.refresh(unfinished) -- The ownership may have changed.
  end
  for _, file in ipairs(set) do
    file.wanted = file.present
  end
  return set
end

return files
