/* Actions that support explorations, and faults that are aimed at a particular call of a script
 * (see sim/script_actions.h). Simulation only. */
#include "scenario/actions/actions.h"
#include "wire/reader.h"
#include "wire/writer.h"

/* Returns the cluster's record of script actions, or fails the request and returns NULL. */
static struct script_actions *require_actions(struct test_request *request)
{
    struct target *t = request->cluster->target;
    if (t->vtable->actions == NULL) {
        test_request_fail(request, ERR_INVALID,
                          "aimed faults require simulation: use t.requires(\"sim\")");
        return NULL;
    }
    return t->vtable->actions(t);
}

/* cluster_observe_actions [cluster, handler] */
void action_observe_actions(struct test_request *request)
{
    struct script_actions *actions = require_actions(request);
    if (actions != NULL) {
        const struct mock_handler observer = action_next_handler(request);
        script_actions_observe(actions, &observer);
        test_request_reply_nil(request);
    }
}

/* cluster_fault_call [cluster, action, call_fault_name(), delay_ms, status] */
void action_fault_call(struct test_request *request)
{
    struct script_actions *actions = require_actions(request);
    if (actions == NULL) {
        return;
    }
    uint64_t number = read_u64(&request->params);
    struct bytes name = read_str_or_bin(&request->params, TEST_REQUEST_NAME_MAX);
    struct call_fault fault = {.delay_us = read_ms_as_us(&request->params)};
    fault.status = (int)read_u32_max(&request->params, INT32_MAX);
    while (fault.kind < CALL_FAULT_KINDS && !bytes_is(name, call_fault_name(fault.kind))) {
        fault.kind++;
    }
    if (fault.kind < CALL_FAULT_KINDS && script_actions_set_fault(actions, number, fault)) {
        test_request_reply_nil(request);
    } else {
        test_request_fail(request, ERR_INVALID, "no such action or fault");
    }
}

/* node_fail_runs [cluster, node, program] */
void action_fail_runs(struct test_request *request)
{
    if (require_actions(request) != NULL) { /* Only checks that this is a simulation. */
        char name[TEST_REQUEST_NAME_MAX];
        test_request_next_text(request, name, sizeof name);
        request->cluster->target->vtable->fail_runs(request->cluster->target, request->node, name);
        test_request_reply_nil(request);
    }
}

/* cluster_mark [cluster, node, label, is_start, time_ms]: starts or ends a period on the report
 * page. Node 0 stands for an outage of the work. There is nothing to do here, because the
 * dispatcher has already added the request to the recording. */
void action_mark(struct test_request *request)
{
    test_request_reply_nil(request);
}

static void replace(struct buffer *out, struct bytes contents)
{
    buffer_clear(out);
    buffer_add_bytes(out, contents);
}

/* scenario_faults [faults, actions]: see struct scenario_result */
void action_faults(struct test_request *request)
{
    replace(&request->driver->result->faults, read_str_or_bin(&request->params, UINT32_MAX));
    replace(&request->driver->result->actions, read_str_or_bin(&request->params, UINT32_MAX));
    test_request_reply_nil(request);
}

/* scenario_exploration [report]: see struct scenario_result */
void action_exploration(struct test_request *request)
{
    replace(&request->driver->result->exploration, read_raw(&request->params));
    test_request_reply_nil(request);
}

/* scenario_branch [0-based schedule] -> whether this process injects it; see branches.h */
void action_branch(struct test_request *request)
{
    struct branches *b = request->driver->run->branches;
    bool injects = true; /* A run without branches has only one schedule. */
    if (b != NULL) {
        injects = branches_take(b, read_u32_max(&request->params, b->count - 1));
    }
    struct buffer out = {0};
    write_bool(&out, injects);
    test_request_reply_buffer(request, &out);
}

/* scenario_extend [ms]: postpones the test's timeout */
void action_extend(struct test_request *request)
{
    request->driver->deadline_us += read_ms_as_us(&request->params);
    test_request_reply_nil(request);
}
