/* Actions that support aimed faults and explorations. Simulation only. */
#include "scenario/actions/actions.h"
#include "wire/reader.h"
#include "wire/writer.h"

/* Returns the cluster's record of script actions, or fails the request and returns NULL. */
static struct script_actions *require_actions(struct test_request *a)
{
    struct target *t = a->cluster->target;
    if (t->vtable->actions == NULL) {
        test_request_fail(a, ERR_INVALID,
                          "aimed faults require simulation: use t.requires(\"sim\")");
        return NULL;
    }
    return t->vtable->actions(t);
}

/* cluster_observe_actions [cluster, handler] */
void action_observe_actions(struct test_request *a)
{
    struct script_actions *actions = require_actions(a);
    if (actions != NULL) {
        const struct mock_handler observer = action_next_handler(a);
        script_actions_observe(actions, &observer);
        test_request_reply_nil(a);
    }
}

/* cluster_fault_call [cluster, action, call_fault_name(), delay_ms, status] */
void action_fault_call(struct test_request *a)
{
    struct script_actions *actions = require_actions(a);
    if (actions == NULL) {
        return;
    }
    uint64_t number = read_u64(&a->params);
    struct bytes name = read_str_or_bin(&a->params, TEST_REQUEST_NAME_MAX);
    struct call_fault fault = {.delay_us = read_ms_as_us(&a->params)};
    fault.status = (int)read_u32_max(&a->params, INT32_MAX);
    while (fault.kind < CALL_FAULT_KINDS && !bytes_is(name, call_fault_name(fault.kind))) {
        fault.kind++;
    }
    if (fault.kind < CALL_FAULT_KINDS && script_actions_set_fault(actions, number, fault)) {
        test_request_reply_nil(a);
    } else {
        test_request_fail(a, ERR_INVALID, "no such action or fault");
    }
}

/* node_fail_runs [cluster, node, program] */
void action_fail_runs(struct test_request *a)
{
    if (require_actions(a) != NULL) {
        char name[TEST_REQUEST_NAME_MAX];
        test_request_next_text(a, name, sizeof name);
        a->cluster->target->vtable->fail_runs(a->cluster->target, a->node, name);
        test_request_reply_nil(a);
    }
}

/* cluster_mark [cluster, node, label, is_start, time_ms]: starts or ends a period on the report page,
 * which gets it from the recorded requests. Node 0 stands for an outage of the work. */
void action_mark(struct test_request *a)
{
    test_request_reply_nil(a);
}

static void replace(struct buffer *out, struct bytes contents)
{
    buffer_clear(out);
    buffer_add_bytes(out, contents);
}

/* scenario_faults [faults, actions]: see struct scenario_result */
void action_faults(struct test_request *a)
{
    replace(&a->driver->result->faults, read_str_or_bin(&a->params, UINT32_MAX));
    replace(&a->driver->result->actions, read_str_or_bin(&a->params, UINT32_MAX));
    test_request_reply_nil(a);
}

/* scenario_exploration [report]: see struct scenario_result */
void action_exploration(struct test_request *a)
{
    replace(&a->driver->result->exploration, read_raw(&a->params));
    test_request_reply_nil(a);
}

/* scenario_branch [0-based schedule] -> whether this process injects it; see branches.h */
void action_branch(struct test_request *a)
{
    struct branches *b = a->driver->run->branches;
    struct buffer out = {0};
    write_bool(&out, b == NULL || branches_take(b, read_u32_max(&a->params, b->count - 1)));
    test_request_reply_buffer(a, &out);
}

/* scenario_extend [ms]: postpones the test's timeout */
void action_extend(struct test_request *a)
{
    a->driver->deadline_us += read_ms_as_us(&a->params);
    test_request_reply_nil(a);
}
