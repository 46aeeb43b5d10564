/* Assembles moonkeeper.core from the bindings of the other files in this directory. */
#include "script/api/api.h"

#include "script/sandbox/sandbox.h"

void api_prepare(lua_State *L, struct bytes config)
{
    api_task_prepare(L);
    api_hook_prepare(L);
    api_lead_prepare(L);
    api_metrics_prepare(L);
    api_cluster_prepare(L);
    api_cron_prepare(L);
    api_exec_prepare(L);
    api_http_prepare(L);
    api_app_prepare(L, config);
}

int api_core_open(lua_State *L)
{
    lua_newtable(L);
    api_spawn_add(L);
    api_task_add(L);
    api_task_limits_add(L);
    api_task_outcome_add(L);
    api_task_scope_add(L);
    api_task_observer_add(L);
    api_changes_add(L);
    api_hook_add(L);
    api_lead_add(L);
    api_metrics_add(L);
    modules_add_bindings(L);
    api_node_add(L);
    api_clock_add(L);
    api_app_add(L);
    api_log_add(L);
    api_cluster_add(L);
    api_cron_add(L);
    api_crypto_add(L);
    api_encoding_add(L);
    api_exec_add(L);
    api_fs_add(L);
    api_http_add(L);
    api_net_add(L);
    api_span_add(L);
    api_health_open(L);
    lua_setfield(L, -2, "health");
    api_json_open(L);
    lua_setfield(L, -2, "json");
    api_msgpack_open(L);
    lua_setfield(L, -2, "msgpack");
    return 1;
}
