-- The cluster methods that check common invariants of scripts. They examine what the mock programs
-- and servers observed, and do not rely on the script's own records. See meta/test.lua for their
-- options.
--
-- Here, a run is one execution of a mock program. Each check selects runs or HTTP requests, groups
-- them by the result of the option `key`, and examines each group separately. It returns what it
-- has selected.
--
-- A check that selects nothing passes. The runner fails the test if that happens in all of its
-- runs.
local check = require "moonkeeper.test.check"
local core = require "moonkeeper.core"
local diff = require "moonkeeper.test.diff"
local effect_kinds = require "moonkeeper.test.effect_kinds"
local expect = require "moonkeeper.test.expect"
local names = require "moonkeeper.util.names"

local ITEMS_SHOWN = 5

local runs = effect_kinds.runs
local requests = effect_kinds.requests
local format_time = effect_kinds.format_time

local invariants = {}

-- By name, { where, unmatched } for each check of the test. `unmatched` says why the check has
-- selected nothing, and is nil once it has selected something.
local checks = {}

-- Returns a headline with one indented line per detail.
local function format_failure(headline, details)
  local lines = { headline .. ":" }
  for i = 1, math.min(#details, ITEMS_SHOWN) do
    lines[i + 1] = "  " .. details[i]
  end
  if #details > ITEMS_SHOWN then
    lines[#lines + 1] = ("  and %d more"):format(#details - ITEMS_SHOWN)
  end
  return table.concat(lines, "\n")
end

local function describe_unmatched(c, selection, opts)
  local kind = selection.kind
  local seen = names.sorted_keys(kind.list_seen(c))
  local headline = ("%s has matched no %s for %s%s"):format(
    selection.method,
    kind.noun,
    selection.subject,
    opts.where and " that `where` accepts" or ""
  )
  local text = headline .. ", and has seen none at all"
  if #seen > 0 then
    text = format_failure(headline .. ", but has seen", seen)
  end
  return text .. "\nIf that is expected, pass allow_empty = true."
end

--- Records that a check has matched, or else why it has not. The test fails with that message
--- unless the check matches in some run.
---@param message string? Nil for a match.
function invariants.record(name, where, message)
  if not message or not checks[name] then
    checks[name] = { where = where, unmatched = message }
  end
end

-- Records in `checks` whether a check has selected anything. A line of the test can check several
-- subjects with several filters, so the name includes both.
local function record_match(c, selection, opts)
  local where = expect.location() or ""
  local filter = opts.where and core.locate(opts.where)
  local name = ("%s %s %s"):format(where, selection.subject, filter)
  if #selection.effects > 0 or opts.allow_empty then
    invariants.record(name, where)
  elseif not checks[name] then
    invariants.record(name, where, describe_unmatched(c, selection, opts))
  end
end

--- Returns the field `checks` of the test's report, in the format of src/scenario/matches.h.
function invariants.encode_checks()
  local list = core.array {}
  for name, record in pairs(checks) do
    table.insert(list, { name, record.where, record.unmatched or "" })
  end
  return core.msgpack.encode(list)
end

-- Validates the options, and returns { method, kind, subject, effects } with the effects in time
-- order. Also records whether there were any.
local function select_effects(c, method, opts)
  opts = check.options(method, opts) or {}
  if (opts.program == nil) == (opts.url == nil) then
    local wanted = "either program or url"
    if method == "check_no_overlap" then
      wanted = "program"
    end
    expect.usage_error(("%s: specify %s"):format(method, wanted))
  end
  local kind = requests
  if opts.program ~= nil then
    kind = runs
  end
  local all, subject = kind.list(c, method, opts)
  local effects = {}
  for _, effect in ipairs(all) do
    if not opts.where or opts.where(effect) then
      effects[#effects + 1] = effect
    end
  end
  local selection = { method = method, kind = kind, subject = subject, effects = effects }
  record_match(c, selection, opts)
  return selection
end

-- A missing key is an error, because ignoring the effect would let a misspelled field pass the
-- check.
local function key_of(selection, get_key, effect)
  local value = get_key(effect)
  if type(value) ~= "string" and type(value) ~= "number" then
    expect.usage_error(
      ("%s: key must return a string or a number, got %s for this %s: %s"):format(
        selection.method,
        diff.show(value),
        selection.kind.noun,
        selection.kind.describe(effect)
      )
    )
  end
  return value
end

-- The default of the option `key`, which puts all effects into one group.
local function same_key()
  return ""
end

local function for_key(key)
  if key == "" then
    return ""
  end
  return " for the key " .. diff.show(key)
end

local function fail(headline, details)
  expect.raise(format_failure(headline, details))
end

function invariants.no_overlap(c, opts)
  local selection = select_effects(c, "check_no_overlap", opts)
  local previous = {}
  for _, run in ipairs(selection.effects) do
    local key = key_of(selection, opts.key or same_key, run)
    -- The earlier runs do not overlap, so the previous one is the last to end.
    local other = previous[key]
    if other and run.started_ms < (other.ended_ms or math.huge) then
      fail(
        ("two runs of %s overlapped%s"):format(selection.subject, for_key(key)),
        { runs.describe(other), runs.describe(run) }
      )
    end
    previous[key] = run
  end
  return selection.effects
end

function invariants.at_most_once(c, opts)
  local selection = select_effects(c, "check_at_most_once", opts)
  local by_key = {}
  local repeated -- the first key that occurs twice
  local kind = selection.kind
  for _, effect in ipairs(selection.effects) do
    local key = key_of(selection, opts.key or kind.identify, effect)
    if by_key[key] then
      repeated = repeated or key
      table.insert(by_key[key], effect)
    else
      by_key[key] = { effect }
    end
  end
  if repeated then
    local details = {}
    for i, effect in ipairs(by_key[repeated]) do
      details[i] = kind.describe(effect)
    end
    local subject = diff.show(repeated)
    if opts.key then
      subject = ("the %s%s"):format(kind.noun, for_key(repeated))
    end
    fail(("%s was %s %d times"):format(subject, kind.verb, #details), details)
  end
  return selection.effects
end

-- Returns the headline and the details of a failure for the keys that no effect has.
local function describe_missing(c, selection, opts, missing)
  local kind = selection.kind
  local last = selection.effects[#selection.effects]
  local context = ("there was no %s"):format(kind.noun)
  if last then
    context = ("the last %s had the key %s: %s"):format(
      kind.noun,
      diff.show(opts.key(last)),
      kind.describe(last)
    )
  end
  local keys = table.concat(missing, ", ", 1, math.min(#missing, ITEMS_SHOWN))
  if #missing > ITEMS_SHOWN then
    keys = keys .. ", ..."
  end
  local headline = ("by %s, %s had no %s for %d of %d keys"):format(
    format_time(c:now_ms()),
    selection.subject,
    kind.noun,
    #missing,
    #opts.keys
  )
  return headline, { "missing: " .. keys, context }
end

function invariants.at_least_once(c, opts)
  local selection = select_effects(c, "check_at_least_once", opts)
  local seen = {}
  local missing = {}
  if not opts.key or not opts.keys or #opts.keys == 0 then
    expect.usage_error "check_at_least_once: specify a key function and a nonempty list of keys"
  end
  for _, effect in ipairs(selection.effects) do
    seen[key_of(selection, opts.key, effect)] = true
  end
  for _, key in ipairs(opts.keys) do
    if not seen[key] then
      missing[#missing + 1] = diff.show(key)
    end
  end
  if #missing > 0 then
    fail(describe_missing(c, selection, opts, missing))
  end
  return selection.effects
end

-- Groups runs by the sequence that their tokens come from. Each lock, singleton and queue has its
-- own sequence, and the keys of all of its holders are in one directory, which identifies it. The
-- token belongs to the first key of a list; see src/wire/fence.h.
local function environment_key(run)
  local fence_key = run.env.MOONKEEPER_FENCE_KEY or ""
  local size, rest = fence_key:match "^all/(%d+),(.*)"
  if size then
    fence_key = rest:sub(1, tonumber(size))
  end
  return fence_key:match "^(.*)/" or ""
end

-- The key of leader-only work does not tell which work it is. Different work has different tokens
-- under one leader, so these programs are ordered by the token of that leader.
local function environment_token(run)
  return environment_key(run) == "run" and run.token or run.env.MOONKEEPER_FENCE
end

function invariants.token_order(c, opts)
  local selection = select_effects(c, "check_token_order", opts)
  local newest = {}
  local kind = selection.kind
  if not opts.token and kind == requests then
    expect.usage_error "check_token_order: url requires a token function"
  end
  local token_of = opts.token or environment_token
  local default_key = opts.token and same_key or environment_key
  local get_key = opts.key or default_key
  for _, effect in ipairs(selection.effects) do
    local token = tonumber((token_of(effect)))
    if not token then
      fail(("a %s has no fencing token"):format(kind.noun), { kind.describe(effect) })
    end
    local key = key_of(selection, get_key, effect)
    local other = newest[key]
    if other and token < other.token then
      fail(("the fencing token of %s decreased%s"):format(selection.subject, for_key(key)), {
        ("token %s: %s"):format(other.token, kind.describe(other.effect)),
        ("token %s: %s"):format(token, kind.describe(effect)),
      })
    end
    newest[key] = { token = token, effect = effect }
  end
  return selection.effects
end

return invariants
