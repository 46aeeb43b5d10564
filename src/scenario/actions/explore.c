/* Actions that support aimed faults and explorations. Simulation only. */
#include "scenario/actions/actions.h"
#include "wire/reader.h"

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

/* cluster_lose [cluster, action, script_action_loss_name()] */
void action_lose(struct test_request *a)
{
    struct script_actions *actions = require_actions(a);
    if (actions == NULL) {
        return;
    }
    uint64_t number = read_u64(&a->params);
    struct bytes name = read_str_or_bin(&a->params, TEST_REQUEST_NAME_MAX);
    enum script_action_loss loss = ACTION_LOSS_REQUEST;
    while (loss < ACTION_LOSSES && !bytes_is(name, script_action_loss_name(loss))) {
        loss++;
    }
    if (loss < ACTION_LOSSES && script_actions_lose(actions, number, loss)) {
        test_request_reply_nil(a);
    } else {
        test_request_fail(a, ERR_INVALID, "the action cannot be lost");
    }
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

/* scenario_exploration [intervals]: see struct scenario_result */
void action_exploration(struct test_request *a)
{
    replace(&a->driver->result->exploration, read_raw(&a->params));
    test_request_reply_nil(a);
}

/* scenario_extend [ms]: postpones the test's timeout */
void action_extend(struct test_request *a)
{
    a->driver->deadline_us += read_ms_as_us(&a->params);
    test_request_reply_nil(a);
}
