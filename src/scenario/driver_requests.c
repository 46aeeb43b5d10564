/* Dispatches test requests to actions and resolves their cluster, node or link. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "scenario/actions/actions.h"
#include "wire/reader.h"

/* The object that the leading parameters of a request identify. Each scope has the parameters of
 * the previous one, followed by one more. */
enum scope {
    GLOBAL,  /* [...] */
    CLUSTER, /* [cluster, ...] */
    NODE,    /* [cluster, node, ...] */
    LINK,    /* [cluster, from, to, ...] */
};

static const struct {
    const char *method;
    void (*handler)(struct test_request *request);
    enum scope scope;
} actions[] = {
    {"scenario_loaded", action_loaded, GLOBAL},
    {"scenario_unloadable", action_ended, GLOBAL},
    {"scenario_ended", action_ended, GLOBAL},
    {"scenario_faults", action_faults, GLOBAL},
    {"scenario_exploration", action_exploration, GLOBAL},
    {"scenario_branch", action_branch, GLOBAL},
    {"scenario_extend", action_extend, GLOBAL},
    {"scenario_omit_clocks", action_omit_clocks, GLOBAL},
    {"message_types", action_message_types, GLOBAL},
    {"mock_calls", action_mock_calls, GLOBAL},
    {"locate_source", action_locate_source, GLOBAL},
    {"real_path", action_real_path, GLOBAL},
    {"list_lua_files", action_list_lua_files, GLOBAL},
    {"read_settings", action_read_settings, GLOBAL},
    {"read_source", action_read_source, GLOBAL},
    {"read_users_machine", action_read_users_machine, GLOBAL},
    {"cluster_prepare_deploy", action_prepare_deploy, CLUSTER},
    {"cluster_open", action_open, GLOBAL},
    {"cluster_close", action_close, CLUSTER},
    {"cluster_start", action_start, CLUSTER},
    {"cluster_stop", action_stop, NODE},
    {"cluster_crash", action_crash, NODE},
    {"cluster_pause", action_pause, NODE},
    {"cluster_wipe", action_wipe, NODE},
    {"cluster_reload", action_reload, NODE},
    {"cluster_cut", action_cut, LINK},
    {"cluster_heal", action_heal, CLUSTER},
    {"cluster_delay", action_delay, LINK},
    {"cluster_drop", action_drop, LINK},
    {"cluster_rpcs", action_rpcs, CLUSTER},
    {"cluster_skew", action_skew, NODE},
    {"cluster_set_wall", action_set_wall, NODE},
    {"cluster_step_wall", action_step_wall, NODE},
    {"cluster_observe_actions", action_observe_actions, CLUSTER},
    {"cluster_fault_call", action_fault_call, CLUSTER},
    {"cluster_mark", action_mark, CLUSTER},
    {"cluster_disk", action_disk, NODE},
    {"cluster_program", action_program, CLUSTER},
    {"cluster_program_result", action_program_result, CLUSTER},
    {"cluster_allow_user", action_allow_user, CLUSTER},
    {"cluster_programs", action_programs, CLUSTER},
    {"cluster_http_server", action_http_server, CLUSTER},
    {"cluster_http_response", action_http_response, CLUSTER},
    {"cluster_http_requests", action_http_requests, CLUSTER},
    {"cluster_leader", action_leader, CLUSTER},
    {"cluster_events", action_events, CLUSTER},
    {"cluster_check", action_check, CLUSTER},
    {"cluster_trace", action_trace, CLUSTER},
    {"node_process", action_process, NODE},
    {"node_fail_runs", action_fail_runs, NODE},
    {"node_file", action_file, NODE},
    {"node_http", action_http, NODE},
    {"node_serve_sockets", action_serve_sockets, NODE},
    {"node_socket_input", action_socket_input, NODE},
    {"node_control", action_control, NODE},
    {"node_call", action_call, NODE},
};

/* Resolves the cluster. On error, fails the request and returns false. */
static bool find_cluster(struct test_request *request)
{
    struct driver *d = request->driver;
    uint64_t number = read_u64(&request->params);
    if (request->params.err != ERR_OK || number < 1 || number > d->clusters_count) {
        test_request_fail(request, ERR_INVALID, "no such cluster");
        return false;
    }
    request->cluster = d->clusters[number - 1];
    if (request->cluster->target == NULL || request->cluster->is_closing) {
        test_request_fail(request, ERR_INVALID, "the cluster is closed");
        return false;
    }
    return true;
}

static void record_request(const struct test_request *request, const struct script_request *call)
{
    const struct stage *stage = request->driver->stage;
    if (request->cluster != NULL && request->driver->run->records) {
        recording_add_request(&request->cluster->recording, stage->vtable->now_us(stage),
                              call->method, slice_bytes(call->params));
    }
}

/* Reads the leading parameters into the request. On error, fails the request and returns false. */
static bool resolve_scope(struct test_request *request, enum scope scope)
{
    if (scope >= CLUSTER && !find_cluster(request)) {
        return false;
    }
    if (scope >= NODE) {
        request->node = test_request_next_node(request);
    }
    if (scope >= LINK) {
        request->to = test_request_next_node(request);
    }
    if (request->params.err != ERR_OK) {
        test_request_fail(request, ERR_INVALID, "no such node");
        return false;
    }
    return true;
}

static void dispatch_action(struct test_request *request, const struct script_request *call)
{
    const char *method = call->method;
    for (size_t i = 0; i < sizeof actions / sizeof actions[0]; i++) {
        if (strcmp(method, actions[i].method) == 0) {
            if (resolve_scope(request, actions[i].scope)) {
                record_request(request, call);
                actions[i].handler(request);
            }
            return;
        }
    }
    test_request_fail(request, ERR_NOT_FOUND,
                      "cannot call \"%s\" directly from a test; call it on a cluster node", method);
}

void driver_request(void *ctx, struct script_request *call)
{
    struct test_request *request = NEW(struct test_request);
    request->driver = ctx;
    request->id = call->id;
    request->params = reader_of(slice_bytes(call->params));
    read_array(&request->params);
    dispatch_action(request, call);
    script_request_free(call);
}
