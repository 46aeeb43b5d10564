-- Checked files and their repair by the app manager, on a fake disk. See also
-- real/state/damaged_files.py.
local fakes = require "lib.fakes"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local PATH, COPY, DATA = "dir/file", "dir/.mk-new-copy-file", "the data"
local HOUR_MS = 3600000

local disk, refused, problems, scrub, checked_file, kept_files

local function restart()
  local core = fakes.extend("moonkeeper.core", { fs = {}, spawn_work = mk.task.spawn })
  local host = { INSPECT_PREFIX = "" }
  function core.fs.read(path)
    return disk[path], not disk[path] and { code = "not_found" } or nil
  end
  function core.fs.write(path, data)
    mk.task.sleep(10)
    if path == refused then
      return nil, "disk full"
    end
    disk[path] = data
    return true
  end
  core.fs.remove = core.fs.write
  function core.handle(_, handler)
    scrub = handler
  end
  function host.set_problem(code, _, cause)
    problems[code] = cause and true
  end
  local replacements = { ["moonkeeper.core"] = core, ["moonkeeper.apps.host"] = host }
  problems, refused = {}, nil
  checked_file = fakes.require("moonkeeper.work.checked_file", replacements)
  kept_files = fakes.require("moonkeeper.apps.manager.kept_files", replacements)
  fakes.start(kept_files.start)
end

local function it(name, body)
  t.it(name, function()
    disk = {}
    restart()
    t.ok(kept_files.write(PATH, "old"))
    t.ok(kept_files.write(PATH, DATA))
    body()
  end, { seeds = 1, timeout_ms = 30 * HOUR_MS })
end

local function flip(text, at)
  return text:sub(1, at - 1) .. string.char(text:byte(at) ~ 1) .. text:sub(at + 1)
end

it("a read detects and survives damage at any offset of either file", function()
  for _, path in ipairs { PATH, COPY } do
    local intact = disk[path]
    for at = 1, #intact do
      for _, damaged in ipairs { flip(intact, at), intact:sub(1, at - 1) } do
        disk[path] = damaged
        t.eq({ checked_file.read(PATH) }, { DATA, nil, path, true })
      end
    end
    disk[path] = intact
  end
end)

it("a read fails if both files are damaged", function()
  disk = { [PATH] = flip(DATA, 1), [COPY] = flip(disk[COPY], #disk[COPY]) }
  t.err("corrupt", checked_file.read(PATH))
  disk = { [PATH] = "", [COPY] = "" }
  t.err("corrupt", checked_file.read(PATH))
end)

it("an interrupted write is not reported as damage", function()
  refused = PATH
  kept_files.write(PATH, "new")
  t.eq({ scrub().repaired, problems }, { {}, {} })
  restart()
  t.eq({ kept_files.read(PATH, tostring), disk[PATH], problems }, { "new", "new", {} })
end)

it("a file of release 0.5 gets a copy only if it is usable", function()
  disk[COPY] = nil
  restart()
  t.eq({ kept_files.read(PATH, tonumber), disk[COPY] }, {})
  t.eq({ kept_files.read(PATH, tostring), disk[COPY] ~= nil, problems }, { DATA, true, {} })
end)

it("a scrub waits for a write", function()
  mk.task.spawn(function()
    kept_files.write(PATH, "new")
  end)
  mk.task.sleep(15)
  t.eq({ scrub().repaired, disk[PATH] }, { {}, "new" })
end)

it("the background scrub retries a repair from memory, and then warns for a day", function()
  disk, refused = {}, COPY
  mk.task.sleep(HOUR_MS + 1000)
  t.eq(problems, { storage_damaged = true })
  t.err("io", scrub())
  refused = nil
  mk.task.sleep(24 * HOUR_MS)
  t.eq({ problems, checked_file.read(PATH) }, { { storage_repaired = true }, DATA })
  mk.task.sleep(2 * HOUR_MS)
  t.eq(problems, {})
end)

it("empty data removes both files for good", function()
  t.ok(kept_files.write(PATH, ""))
  t.eq({ scrub().repaired, disk }, { {}, {} })
end)
