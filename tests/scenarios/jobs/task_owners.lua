-- Tasks of users who may only submit.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"
local tasks = require "lib.tasks"

t.requires "sim"

t.it("an idempotency key that another user has used is a conflict", function(mode)
  local c <close> = tasks.cluster(mode, {}, { n = 1 })
  tasks.start(c)
  c:add_user("books", { "submit greet" })
  c:add_user("toys", { "submit greet" })
  local function post(user, key)
    local body = mk.json.encode { kind = "greet", idempotency_key = key }
    local reply = t.ok(c:node(1):http("POST", "/queues/tasks", body, { user = user }))
    return reply.status, mk.json.decode(reply.body)
  end

  local _, first = post("books", "order-17")
  local status, reply = post("toys", "order-17")
  t.eq({ status, reply.id }, { 409 })
  t.match(reply.error.message, "another user has used this idempotency key")
  status, reply = post("books", "order-17")
  t.eq({ status, reply.id }, { 200, first.id })
  t.eq(tasks.submit(c, { kind = "greet", key = "order-17" }), first.id, "for an administrator")

  tasks.submit(c, { kind = "greet", key = "order-18" })
  t.eq(post("toys", "order-18"), 409)
  t.eq(tasks.count(c), 2)
end, { seeds = 1 })
