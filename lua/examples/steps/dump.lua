-- Dumps a PostgreSQL database, uploads the dump, and later verifies the stored copy. See README.md.
local mk = require "moonkeeper"
local serve_steps = require "steps"

local config = mk.config.declare {
  database = { type = "string", required = true }, -- a name or a connection string
  directory = { type = "string", required = true }, -- shared by all hosts
  url = { type = "string", required = true }, -- a directory that accepts PUT
  verify_after_ms = { type = "integer", min = 0, default = 3600000 },
  retry_ms = { type = "integer", min = 1, default = 10000 },
}

local PROGRAM_TIMEOUT_MS = 6 * 3600000

local function run(...)
  return mk.exec.run({ ... }, { timeout_ms = PROGRAM_TIMEOUT_MS, check = true }).stdout
end

local function file_of(job)
  return ("%s/%s.dump"):format(config.directory, mk.url.encode(job.id))
end

local function url_of(job)
  return ("%s/%s.dump"):format(config.url, mk.url.encode(job.id))
end

-- A step can run again after a failover, even if it had succeeded. Each one therefore overwrites
-- its output.
local function dump(job)
  run("pg_dump", "--format=custom", "--file", file_of(job), "--dbname", config.database)
  return { sha256 = run("sha256sum", file_of(job)):match "%x+" }
end

local function upload(job)
  run("curl", "-fsS", "--upload-file", file_of(job), url_of(job))
end

local function verify(job)
  local sum = run("bash", "-o", "pipefail", "-c", 'curl -fsS "$0" | sha256sum', url_of(job))
  if sum:match "%x+" ~= job.results.dump.sha256 then
    error("the stored copy differs from the dump", 0)
  end
end

serve_steps("dump", {
  { name = "dump", run = dump, retry_ms = config.retry_ms },
  { name = "upload", run = upload, retry_ms = config.retry_ms, attempts = 10 },
  { name = "verify", run = verify, retry_ms = config.retry_ms, delay_ms = config.verify_after_ms },
  {
    name = "remove",
    run = function(job)
      run("rm", "-f", file_of(job))
    end,
  },
})
