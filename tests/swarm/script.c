#include "swarm/script.h"

#include "sim/sim_programs.h"
#include "wire/writer.h"

enum { MS = 1000, PENDING_MIN = 20, HOLD_BYTES = 64 << 10 };

#define ELECTION_HOOKS                                                     \
    SAFETY_ELECTION_HOOKS("0", "mk.task.sleep(math.random(0, unit // 4)) " \
                               "if math.random(5) == 1 then error 'as planned' end")

static const char source[] =
    "local mk = require 'moonkeeper'\n"
    "local unit = mk.config.get('unit_ms')\n"
    "local spins = mk.config.get('spins')\n"
    "local drops = mk.config.get('drops')\n"
    "local function unique() return string.format('s%x-%x', math.random(0), math.random(0)) end\n"
    "local left = 40 -- bounded so that the cluster converges\n"
    "local function set(key)\n"
    "  left = left - 1\n"
    "  if left >= 0 then mk.kv.set(key, unique(), { timeout_ms = 4 * unit }) end\n"
    "end\n"
    "\n"
    "mk.on('commit', function() end, { name = '" SAFETY_HOOK_PREFIX "quick' })\n"
    "mk.on('commit', function(ev)\n"
    "  if ev.index % 5 == 0 then mk.task.sleep(math.random(unit)) end\n"
    "end, { name = '" SAFETY_HOOK_PREFIX "slow', include_rejected = true })\n"
    "local function often_fail() if math.random(3) == 1 then error 'as planned' end end\n"
    "mk.on('commit', often_fail,\n"
    "  { name = '" SAFETY_HOOK_PREFIX
    "failing', machine = 'kv', cmd = 'set', on_gap = often_fail })\n"
    "\n"
    "mk.while_leader('obedient', function(lead)\n"
    "  mk.task.defer(function() mk.emit('swarm.ended', { token = lead.token }) end)\n"
    "  for _ = 1, 15 do\n"
    "    mk.unstable.lead.check(lead)\n"
    "    set('leader')\n"
    "    mk.task.sleep(math.random(unit))\n"
    "  end\n"
    "  while lead:is_valid() do mk.task.sleep(unit) end\n"
    "end, { grace_ms = unit })\n"
    "mk.while_leader('stubborn', function()\n"
    "  while true do pcall(mk.task.sleep, 1 + unit // 10) end\n"
    "end, { grace_ms = unit // 2 })\n"
    "-- Fenced writes are in flight when this work replaces itself and when the singleton fails.\n"
    "local abandoned = 0\n"
    "local function abandon_write(fence)\n"
    "  abandoned = abandoned + 1\n"
    "  if abandoned > 12 then return end\n"
    "  mk.task.with_timeout(1, mk.kv.set, 'fenced', unique(), { fence = fence })\n"
    "end\n"
    "local function restless(lead)\n"
    "  mk.task.sleep(math.random(4 * unit))\n"
    "  abandon_write(lead)\n"
    "  if abandoned < 8 then mk.emit('swarm.restart') end\n"
    "end\n"
    "mk.while_leader('restless', restless)\n"
    "mk.on('swarm.restart', function() mk.while_leader('restless', restless) end)\n"
    "\n"
    "-- See subscription.h. The pause builds a backlog and limits the number of commands.\n"
    "mk.kv.subscribe('swarm', 'r', function(changes, lead)\n"
    "  mk.task.sleep(math.random(unit))\n"
    "  local receipt = {}\n"
    "  for i, c in ipairs(changes) do receipt[i] = { c.index, c.count or c.value } end\n"
    "  local stored = mk.kv.set('delivered', receipt, { fence = lead })\n"
    "  if not stored or math.random(8) == 1 then error('retry the batch') end\n"
    "end, { batch = 20, retry_ms = unit, retry_max_ms = unit,\n"
    "  on_full = drops and 'drop' or 'reject', max_bytes = drops and 1500 or nil })\n"
    "\n"
    "mk.task.spawn(function()\n"
    "  for _ = 1, 5 do\n"
    "    mk.task.sleep(math.random(4 * unit))\n"
    "    set('anyone')\n"
    "  end\n"
    "end)\n"
    "-- See expiry.h.\n"
    "mk.task.spawn(function()\n"
    "  for _ = 1, 8 do\n"
    "    mk.task.sleep(math.random(4 * unit))\n"
    "    local key, ttl = 'ttl/' .. math.random(4), { ttl_ms = 100 + math.random(0, 10 * unit) }\n"
    "    local options = ({ ttl, ttl, ttl, { keep_lease = true }, {} })[math.random(6)]\n"
    "    if options then mk.kv.set(key, unique(), options) else mk.kv.delete(key) end\n"
    "    mk.kv.add('ttl/5', 1, math.random(4) > 1 and ttl or nil)\n"
    "  end\n"
    "end)\n"
    "-- An operator drains this node, undrains it and moves the singleton to it.\n"
    "mk.task.spawn(function()\n"
    "  local me = mk.info().id\n"
    "  for _, record in ipairs { { state = 'draining' }, {} } do\n"
    "    mk.task.sleep(math.random(20 * unit))\n"
    "    mk.kv.set(mk.unstable.job.control_key('node', me .. '/drain'), record)\n"
    "  end\n"
    "  local _, _, holder = mk.kv.get('lock/singleton/swarm/holder')\n"
    "  local request = { token = holder and holder.version, node = me }\n"
    "  mk.kv.set(mk.unstable.job.control_key('singleton', 'swarm'), request)\n"
    "end)\n"
    "mk.timer.every(2 * unit, function()\n"
    "  if spins and math.random(5) == 1 then while true do end end\n"
    "end)\n" ELECTION_HOOKS "mk.on('shutdown', function() mk.task.sleep(math.random(unit)) end)\n"
    "\n"
    "mk.singleton('swarm', function(held)\n"
    "  mk.emit('" SAFETY_SINGLETON_EVENT "', held.token)\n"
    "  mk.exec.defer({ '" SAFETY_SINGLETON_UNDO "', held.token }, { timeout_ms = unit })\n"
    "  mk.exec.spawn({ '" SAFETY_SINGLETON_WORK "', held.token },\n"
    "    { stdout = 'drop', stderr = 'drop' })\n"
    "  while math.random(100) > 1 do\n"
    "    mk.emit('" SAFETY_SINGLETON_EVENT "', held.token)\n"
    "    if not pcall(mk.task.sleep, unit) then break end\n"
    "  end\n"
    "  mk.emit('" SAFETY_SINGLETON_EVENT "', held.token)\n"
    "  abandon_write(held)\n"
    "  error('as planned')\n"
    "end, {\n"
    "  ttl_ms = math.random(4, 8) * unit + 2 * mk.info().election_ms,\n"
    "  grace_ms = math.random(0, 1) * unit,\n"
    "  check = function() return math.random(7) > 1 end,\n"
    "  interval_ms = 2 * unit, rise = 1, fall = 1,\n"
    "  prefer = mk.config.get('prefers') and { 'n2', 'n1' } or nil,\n"
    "})\n";

/* Excludes the settings under which a fault-free cluster cannot converge while the script runs. */
static void relax_limits(struct cluster_options *o)
{
    /* The script's blocking queries would occupy every slot. */
    if (o->pending_max != 0 && o->pending_max < PENDING_MIN) {
        o->pending_max = PENDING_MIN;
    }
    /* The singleton would write so often that a follower needs one snapshot after another. */
    if (o->raft.election_min_us <= 50 * MS) {
        o->snapshot.hold_bytes = HOLD_BYTES;
    }
    /* Leader-only tasks would be restarted after every heartbeat. */
    if (o->raft.heartbeat_us > o->raft.lease_us / 3) {
        o->raft.heartbeat_us = o->raft.lease_us / 3;
    }
}

void swarm_script_configure(struct swarm_script *s, struct rng *rng,
                            struct cluster_options *options)
{
    *s = (struct swarm_script){0};
    uint64_t unit_us = options->raft.election_min_us;
    bool scripts = rng_chance(rng, 0.35);
    bool spins = rng_chance(rng, 0.3);
    uint64_t margin_us = rng_range(rng, 100, options->raft.lease_us / 4);
    uint32_t commits_max = rng_chance(rng, 0.5) ? 8 : 0;
    if (!scripts) {
        return;
    }
    relax_limits(options);
    write_map(&s->config, 4);
    write_bool_field(&s->config, "drops", rng_chance(rng, 0.5));
    write_bool_field(&s->config, "prefers", rng_chance(rng, 0.4));
    write_text(&s->config, "unit_ms");
    write_u64(&s->config, unit_us / MS);
    write_text(&s->config, "spins");
    write_bool(&s->config, spins);
    s->app = (struct script_app){
        .name = "swarm", .path = "swarm.lua", .source = source, .config = buffer_bytes(&s->config)};
    options->scripts = &s->app;
    options->scripts_count = 1;
    options->script_limits = (struct script_limits){
        .budget_us = 4 * MS,
        .slice_us = 500,
        .lease_margin_us = margin_us,
        .commits_max = commits_max,
    };
}

void swarm_script_define_programs(struct cluster *c, struct rng *rng, uint64_t unit_us)
{
    for (uint32_t host = 0; host < cluster_nodes(c); host++) {
        struct sim_program work = {.name = SAFETY_SINGLETON_WORK,
                                   .host = host,
                                   .forever = true,
                                   .stopping = SIM_STOP_EXITS};
        work.stop_us = rng_range(rng, 0, 2 * unit_us);
        struct sim_program undo = {
            .name = SAFETY_SINGLETON_UNDO, .host = host, .run = {.min_us = 100, .max_us = unit_us}};
        undo.code = rng_chance(rng, 0.15);
        sim_programs_define(cluster_programs(c), &work);
        sim_programs_define(cluster_programs(c), &undo);
    }
}

void swarm_script_close(struct swarm_script *s)
{
    buffer_close(&s->config);
}
