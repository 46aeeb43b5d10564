/* The "moonkeeper.core" module: the C functions underlying the Lua API in lua/moonkeeper/. Each
 * file in this directory registers its own functions. The public API is defined in
 * lua/moonkeeper/init.lua and documented in lua/moonkeeper/meta/. */
#ifndef MK_SCRIPT_API_API_H
#define MK_SCRIPT_API_API_H

#include <lua.h>
#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"

/* Opens "moonkeeper.core". Stack: [-0, +1]. Raises: out of memory. */
int api_core_open(lua_State *L);
/* Opens "moonkeeper.protobuf". Stack: [-n, +1]. Raises: out of memory. */
int api_protobuf_open(lua_State *L);
/* Registers metatables and the app configuration. Call once per state, before any script runs.
 * Stack: [-0, +0]. */
void api_prepare(lua_State *L, struct bytes config);

/* Sets mk.saved to the value saved by the previous generation. Stack: [-0, +0]. Raises: out of
 * memory, invalid encoding. */
void api_set_saved(lua_State *L, struct bytes saved);
/* Pushes the mk.on_reload callback. If unset, pushes nil and returns false. Stack: [-0, +1]. */
bool api_push_on_reload(lua_State *L);
/* Like api_push_on_reload(), for the function that applies a new configuration. */
bool api_push_on_reconfigure(lua_State *L);
/* Decodes an app's configuration. Stack: [-0, +1]. Raises: out of memory, invalid encoding. */
void api_push_config(lua_State *L, struct bytes config);

/* Pushes the core.on_end callback, which stops the app's child processes. If unset, pushes nil and
 * returns false. Stack: [-0, +1]. */
bool api_push_on_end(lua_State *L);

/* Register functions in the table on top of the stack. Stack: [-0, +0]. Raises: out of memory. */
void api_app_add(lua_State *L);
void api_changes_add(lua_State *L);
void api_clock_add(lua_State *L);
void api_cluster_add(lua_State *L);
void api_cron_add(lua_State *L);
void api_crypto_add(lua_State *L);
void api_encoding_add(lua_State *L);
void api_exec_add(lua_State *L);
void api_fs_add(lua_State *L);
void api_http_add(lua_State *L);
void api_task_add(lua_State *L);
void api_task_limits_add(lua_State *L);
void api_task_observer_add(lua_State *L);
void api_task_outcome_add(lua_State *L);
void api_task_scope_add(lua_State *L);
void api_hook_add(lua_State *L);
void api_lead_add(lua_State *L);
void api_log_add(lua_State *L);
void api_metrics_add(lua_State *L);
void api_net_add(lua_State *L);
void api_span_add(lua_State *L);
void api_spawn_add(lua_State *L);
void api_node_add(lua_State *L);

/* Register metatables. Stack: [-0, +0]. */
void api_cluster_prepare(lua_State *L);
void api_cron_prepare(lua_State *L);
void api_exec_prepare(lua_State *L);
void api_task_prepare(lua_State *L);
void api_hook_prepare(lua_State *L);
void api_http_prepare(lua_State *L);
void api_lead_prepare(lua_State *L);
void api_metrics_prepare(lua_State *L);
/* Stores the configuration that config() returns. Stack: [-0, +0]. */
void api_app_prepare(lua_State *L, struct bytes config);

/* Open mk.health, mk.json and mk.msgpack. Stack: [-0, +1]. */
int api_health_open(lua_State *L);
int api_json_open(lua_State *L);
int api_msgpack_open(lua_State *L);

/* Input bytes per step of a conversion. The worst case, writing 32-bit floats as JSON, takes 3 ms. */
enum { API_STEP_BYTES = 8 << 10 };
struct value_builder;
/* A step (tasks/preempt.h) of a function that returns a decoded value, or nil and an error. */
int api_build_value(lua_State *L, struct value_builder *builder);
/* decode_records(bytes) -> value | nil, err. Like mk.msgpack.decode, but see
 * value_limits.keeps_values_encoded. Stack: [-1, +1 or +2]. */
int api_decode_records(lua_State *L);
/* decode_stored(bytes) -> value | nil, err. Decodes one value that decode_records() left encoded.
 * The limits on a command bound its cost. Stack: [-1, +1 or +2]. */
int api_decode_stored(lua_State *L);

/* Reports the new task on top of the stack if the current task is observed.
 * Stack: [-0, +0]. Raises: errors of the observer. */
void api_task_observer_on_spawn(lua_State *L);
/* If the joined task at index 1 is observed, lets the observer replace the task's results. Returns
 * their new number n. Stack: [-count, +n]. Raises: errors of the observer. */
int api_task_observer_on_join(lua_State *L, int count);

struct task;
/* Returns the task at index. Raises: the value is not a task. */
struct task *api_check_task(lua_State *L, int index);
/* Continues after a wait that has no results. Raises an error if the task was canceled. */
int api_on_woken(lua_State *L, int status, lua_KContext ctx);
/* Returns the parent for a new task. Tasks spawned by a main chunk or eval have no parent, so they
 * outlive the chunk. */
struct task *api_spawn_parent(lua_State *L);
/* Raises an error if the task is a leader task and leadership has been lost. Called before
 * starting a process or sending a request. Stack: [-0, +0]. */
void api_lead_require(lua_State *L, const struct task *task);

/* Raises an error if the optional table at index has a key that is not in the NULL-terminated
 * list. */
void api_check_options(lua_State *L, int index, const char *const *known);

/* Converts the timeout in ms at index to an absolute deadline, or UINT64_MAX if absent or nil.
 * Raises: non-numeric or negative timeout. */
uint64_t api_opt_deadline_us(lua_State *L, int index);

#endif
