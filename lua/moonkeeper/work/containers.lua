-- Recognizes commands that hand their work to a daemon, such as `docker run`. That work is not a
-- descendant of the program, so no supervisor can kill it. The result serves only for warnings: a
-- command within a script file is not found.
local core = require "moonkeeper.core"
local names = require "moonkeeper.util.names"

local CLIENTS = {
  "docker",
  "docker-compose",
  "podman",
  "podman-compose",
  "podman-remote",
  "nerdctl",
  "ctr",
  "kubectl",
  "incus",
  "lxc",
}
local VERBS = { "run", "start", "up", "exec", "play", "launch" }

local containers = {}

-- Returns the words by which one shell command hands work to a daemon, such as "docker run", or
-- nil. All words are searched, because the client can follow a wrapper such as `env`, and options
-- can precede the verb.
local function find_in_command(command)
  local client
  for word in command:gmatch "[^%s'\"`()]+" do
    local name = word:match "^.*/(.*)" or word
    if name == "systemd-run" then
      return name
    elseif names.is_one_of(name, CLIENTS) then
      client = name
    elseif client and word == "compose" then
      client = client .. " compose"
    elseif client and names.is_one_of(word, VERBS) then
      return client .. " " .. word
    end
  end
end

--- Returns the text of a warning if argv, or shell code within it, has such a command. The text
--- quotes no argument, because arguments can be secret.
function containers.find_warning(argv)
  local text = table.concat(argv, " "):gsub("\\\n", " ") -- joins continued lines
  for command in text:gmatch "[^;&|\n]+" do
    local found = find_in_command(command)
    if found then
      return ('the work of "%s" outlives a killed program, and can run on two hosts at once'):format(
        found
      )
    end
  end
end

--- Makes `lint` and `apps deploy` warn if a job has such a command and no `cleanup`.
---@param title string Name of the job in the warning.
---@param remedy string? Replaces the advice to set `cleanup`.
function containers.lint(title, job, remedy)
  if not job.argv or job.cleanup then
    return
  end
  local warning = containers.find_warning(job.argv)
  if warning then
    remedy = remedy or 'set cleanup to a command that stops it, as in the recipe "Run a container"'
    core.add_lint_warning(("%s: %s; %s"):format(title, warning, remedy))
  end
end

return containers
