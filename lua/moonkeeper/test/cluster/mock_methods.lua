-- The cluster methods that define mock programs and HTTP servers, and list the calls that they
-- received.
--
-- The behavior of a mock is either a table of options, which the driver follows by itself, or a
-- function of the test. For a function, the driver passes each call to a handler (mocks.lua) and
-- awaits its result.
--
-- The driver (src/scenario) identifies each call by a `number`. A program is endless if it runs
-- until it is stopped.
local check = require "moonkeeper.test.check"
local core = require "moonkeeper.core"
local driver = require "moonkeeper.test.cluster.driver"
local expect = require "moonkeeper.test.expect"
local mocks = require "moonkeeper.test.mocks"

local try = driver.try

local mock_methods = {}

-- Validates the definition of a mock, and registers `handle` if `behavior` is a function. Returns
-- the options for the driver, the ID of that handler or nil, and the option `faults`, which the
-- driver does not know.
local function prepare_mock(c, method, behavior, opts, handle)
  local driver_opts = {}
  local has_handler = type(behavior) == "function"
  if has_handler then
    opts = check.options(method .. " with a function", opts)
  elseif opts ~= nil then
    expect.usage_error(method .. ": a third argument is valid only after a function")
  else
    opts = check.options(method, behavior)
  end
  for name, value in pairs(opts or {}) do
    driver_opts[name] = value
  end
  driver_opts.faults = nil
  local handler
  if has_handler then
    handler = mocks.register(c, handle)
  end
  return driver_opts, handler, opts and opts.faults
end

-- Returns the third argument of a program's function.
local function describe_process(c, number)
  local function fetch()
    return try("cluster_programs", c.number, number)[1]
  end
  local function read_stdin()
    local start_ms = core.now_ms()
    local run = fetch()
    while not run.stdin_closed do
      driver.poll_delay(c, start_ms)
      run = fetch()
    end
    return run.stdin
  end
  return { env = fetch().env, read_stdin = read_stdin }
end

-- Defines a simulated program for mk.exec.
function mock_methods.program(c, name, behavior, opts)
  local function handle(node, argv, number)
    local process = describe_process(c, number)
    local result = check.options("program result", (behavior(node, argv, process))) or {}
    local run_ms = result.run_ms or 0
    if run_ms == math.huge then
      run_ms = nil -- Without a duration, the driver runs the program until it is stopped.
      mocks.set_endless(c, name, true)
    end
    try("cluster_program_result", c.number, number, {
      code = result.code,
      stdout = result.stdout,
      stderr = result.stderr,
      run_ms = run_ms,
    })
  end
  local driver_opts, handler, faults = prepare_mock(c, "program", behavior, opts, handle)
  if driver_opts.run_ms == math.huge then
    driver_opts.run_ms = nil -- As above, no duration means endless.
  end
  try("cluster_program", c.number, name, driver_opts, handler)
  local mock = mocks.declare(c, name, "program", faults)
  local is_endless = not handler and not driver_opts.run_ms
  -- A definition for one node leaves the earlier definition in effect on the others.
  local is_endless_elsewhere = driver_opts.node and mock.is_endless
  mocks.set_endless(c, name, is_endless_elsewhere or is_endless)
end

-- Lets simulated programs run under an account, as enabling its runner does on a real host.
function mock_methods.allow_user(c, name, opts)
  opts = check.options("allow_user", opts) or {}
  try("cluster_allow_user", c.number, name, opts.allowed ~= false, { node = opts.node })
end

-- Returns the simulated program runs in the order in which they started, optionally filtered by
-- program name.
function mock_methods.programs(c, name)
  return (try("cluster_programs", c.number, name and tostring(name) or nil))
end

-- Defines a mock HTTP server for a URL prefix.
function mock_methods.http_server(c, url, behavior, opts)
  local count = 0
  local function handle(node, request, number)
    request.headers = driver.index_headers(request.headers)
    request.path = request.url:match "^%a+://[^/]*([^?]*)"
    local response = check.options("http_server result", (behavior(node, request))) or {}
    local status = response.status
    count = count + 1
    -- Successive requests get successive statuses, and the last one repeats.
    if type(status) == "table" then
      status = status[math.min(count, #status)]
    end
    try(
      "cluster_http_response",
      c.number,
      number,
      { status = status, body = response.body, headers = response.headers }
    )
  end
  local driver_opts, handler, faults = prepare_mock(c, "http_server", behavior, opts, handle)
  if type(driver_opts.status) == "table" then
    driver_opts.status = core.array(driver_opts.status)
  end
  if driver_opts.blocked_nodes then
    driver_opts.blocked_nodes = core.array(driver_opts.blocked_nodes)
  end
  local normalized_url = try("cluster_http_server", c.number, url, driver_opts, handler)
  mocks.declare_http(c, url, normalized_url, faults)
end

-- Returns the requests received by mock servers, optionally filtered by URL.
function mock_methods.http_requests(c, url)
  local requests = {}
  for _, request in ipairs(try("cluster_http_requests", c.number)) do
    if not url or request.url == url then
      request.headers = driver.index_headers(request.headers)
      requests[#requests + 1] = request
    end
  end
  return requests
end

return mock_methods
