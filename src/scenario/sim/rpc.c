/* RPC calls to simulated nodes. Test-only queries inspect the node directly, so they take no
 * simulated time and have no side effects. target_vtable.control describes the test-only methods. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "scenario/sim/internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

static void fail(node_reply_fn reply, void *ctx, enum err err, const char *message)
{
    reply(ctx, &(struct node_reply){.err = err, .message = message});
}

/* Consumes out. */
static void send_result(node_reply_fn reply, void *ctx, struct buffer *out)
{
    reply(ctx, &(struct node_reply){.err = ERR_OK, .result = buffer_bytes(out)});
    buffer_close(out);
}

/* ---- client methods -------------------------------------------------------------------------- */

/* A client call or an eval whose reply is pending. */
struct call {
    struct target_sim *target;
    node_reply_fn reply;
    void *ctx;
};

static void on_reply(void *ctx, const struct node_reply *reply)
{
    struct call *c = ctx;
    c->target->calls--;
    c->target->stage->wake_driver = true;
    c->reply(c->ctx, reply);
    free(c);
}

void target_sim_call(struct target *target, uint32_t node, const char *method, struct bytes params,
                     node_reply_fn reply, void *ctx)
{
    struct target_sim *t = target_sim_of(target);
    struct call *c = NEW(struct call);
    *c = (struct call){.target = t, .reply = reply, .ctx = ctx};
    t->calls++;
    if (!sim_process_call(target_sim_process(t, node), bytes_of_string(method), params, on_reply,
                          c)) {
        t->calls--;
        free(c);
        fail(reply, ctx, ERR_UNREACHABLE, "node is not running");
    }
}

/* ---- test-only methods ----------------------------------------------------------------------- */

struct control_call {
    struct target_sim *target;
    struct sim_process *process;
    struct node *node;
    struct reader *params;
    struct buffer *out;
    const char *message; /* error message */
};

static enum err control_state(struct control_call *call)
{
    const struct raft *core = node_raft(call->node);
    raft_term term = raft_current_term(core);
    raft_id leader = raft_leader(core);
    bool is_leader = raft_role(core) == RAFT_LEADER;
    write_map(call->out, leader != 0 ? 7 : 6);
    write_text_field(call->out, "role", raft_role_name(raft_role(core)));
    write_u64_field(call->out, "term", term);
    if (leader != 0) {
        write_u64_field(call->out, "leader", leader);
    }
    /* A leader is ready once it has committed an entry of its own term. */
    write_bool_field(call->out, "ready",
                     is_leader && raft_term_at(core, raft_commit_index(core)) == term);
    write_u64_field(call->out, "commit_index", raft_commit_index(core));
    write_u64_field(call->out, "last_applied", node_last_applied(call->node));
    write_u64_field(call->out, "last_index", raft_last_index(core));
    return ERR_OK;
}

static enum err control_log(struct control_call *call)
{
    raft_index index = read_u64(call->params);
    raft_term term = raft_term_at(node_raft(call->node), index);
    if (call->params->err != ERR_OK || term == 0) {
        write_nil(call->out);
        return call->params->err;
    }
    struct bytes body;
    raft_term cached_term;
    struct entry e;
    if (!node_log_entry(call->node, index, &cached_term, &body) ||
        entry_decode(body, &e) != ERR_OK) {
        /* The term is known even if the entry is no longer cached. */
        write_map(call->out, 1);
        write_u64_field(call->out, "term", term);
        return ERR_OK;
    }
    struct bytes command = node_test_entry_command(&e);
    write_map(call->out, command.data != NULL ? 3 : 2);
    write_u64_field(call->out, "term", term);
    write_text_field(call->out, "kind", node_entry_kind_name(&e));
    if (command.data != NULL) {
        write_text(call->out, "bytes");
        write_bin(call->out, command);
    }
    return ERR_OK;
}

static enum err control_vote(struct control_call *call)
{
    struct raft_status status;
    raft_status(node_raft(call->node), &status);
    write_map(call->out, status.vote != 0 ? 2 : 1);
    write_u64_field(call->out, "term", status.term);
    if (status.vote != 0) {
        write_u64_field(call->out, "voted_for", status.vote);
    }
    return ERR_OK;
}

static enum err control_campaign(struct control_call *call)
{
    node_campaign(call->node);
    write_nil(call->out);
    return ERR_OK;
}

static enum err control_submit(struct control_call *call)
{
    struct bytes command = read_str_or_bin(call->params, UINT32_MAX);
    if (call->params->err != ERR_OK) {
        call->message = "submit requires a string";
        return ERR_INVALID;
    }
    struct raft_pos at;
    enum err err = node_submit(call->node, command, &at);
    if (err == ERR_OK) {
        write_array(call->out, 2);
        write_u64(call->out, at.index);
        write_u64(call->out, at.term);
    }
    return err;
}

/* Returns the position of index, or its insertion point. */
static size_t search_test_entry(const struct target_sim *t, raft_index index)
{
    size_t lo = 0, hi = t->test_entries_count;
    while (lo < hi) {
        size_t middle = lo + (hi - lo) / 2;
        if (t->test_entries[middle].index < index) {
            lo = middle + 1;
        } else {
            hi = middle;
        }
    }
    return lo;
}

static enum err control_applied(struct control_call *call)
{
    const struct target_sim *t = call->target;
    raft_index index = read_u64(call->params);
    size_t at = search_test_entry(t, index);
    if (index == 0 || node_last_applied(call->node) < index) {
        write_nil(call->out);
    } else if (at < t->test_entries_count && t->test_entries[at].index == index) {
        write_bin(call->out, slice_bytes(t->test_entries[at].command));
    } else {
        write_bool(call->out, true); /* applied, but not a test entry */
    }
    return call->params->err;
}

void target_sim_applied(void *ctx, uint32_t host, struct raft_pos pos, const struct entry *entry,
                        enum err outcome, bool duplicate)
{
    (void)host;
    (void)outcome;
    (void)duplicate;
    struct target_sim *t = ctx;
    struct bytes command = node_test_entry_command(entry);
    size_t at = search_test_entry(t, pos.index);
    /* Entries are applied in order, so an entry that is not beyond the last record has been
     * recorded from another node. */
    const bool is_recorded = at < t->test_entries_count;
    if (command.data == NULL || is_recorded) {
        return;
    }
    ARRAY_MAKE_ROOM(t->test_entries, t->test_entries_count, t->test_entries_capacity, 64);
    t->test_entries[t->test_entries_count++] =
        (struct applied_test_entry){.index = pos.index, .command = slice_copy(command)};
}

static enum err control_metrics(struct control_call *call)
{
    struct slice lines = sim_process_metrics(call->process);
    write_str(call->out, slice_bytes(lines));
    slice_close(&lines);
    return ERR_OK;
}

static const struct control_method {
    const char *name;
    enum err (*invoke)(struct control_call *call);
    bool modifies_node;
} control_methods[] = {
    {.name = "state", .invoke = control_state},
    {.name = "log", .invoke = control_log},
    {.name = "vote", .invoke = control_vote},
    {.name = "applied", .invoke = control_applied},
    {.name = "campaign", .invoke = control_campaign, .modifies_node = true},
    {.name = "submit", .invoke = control_submit, .modifies_node = true},
    {.name = "metrics", .invoke = control_metrics},
};

static const struct control_method *find_control_method(const char *name)
{
    for (size_t i = 0; i < sizeof control_methods / sizeof control_methods[0]; i++) {
        if (strcmp(name, control_methods[i].name) == 0) {
            return &control_methods[i];
        }
    }
    return NULL;
}

static enum err invoke(const struct control_method *method, struct control_call *call)
{
    struct sim_process *p = call->process;
    if (!method->modifies_node) {
        return method->invoke(call);
    }
    if (sim_process_paused(p)) {
        call->message = "the node is paused";
        return ERR_TIMEOUT;
    }
    enum err err = method->invoke(call);
    sim_process_after_event(p);
    return err;
}

static void on_evaluated(void *ctx, enum err err, const char *message, struct bytes results)
{
    struct call *c = ctx;
    c->target->stage->wake_driver = true;
    c->reply(c->ctx, &(struct node_reply){.err = err, .message = message, .result = results});
    free(c);
}

/* Runs the method "eval". params is at the first of `count` values: the source and its arguments. */
static void evaluate(struct target_sim *t, struct sim_process *p, struct reader *params,
                     uint32_t count, node_reply_fn reply, void *ctx)
{
    struct bytes source = read_str_or_bin(params, UINT32_MAX);
    struct buffer args = {0};
    if (count == 0 || params->err != ERR_OK) {
        fail(reply, ctx, ERR_INVALID, "eval requires Lua source, optionally followed by arguments");
        return;
    }
    write_array(&args, count - 1);
    for (uint32_t i = 1; i < count; i++) {
        write_raw(&args, read_raw(params));
    }
    struct call *c = NEW(struct call);
    *c = (struct call){.target = t, .reply = reply, .ctx = ctx};
    const struct script_eval eval = {
        .source = source, .args = buffer_bytes(&args), .done = on_evaluated, .ctx = c};
    if (!sim_process_eval(p, &eval)) {
        free(c);
        fail(reply, ctx, ERR_UNREACHABLE, "node is not running");
    }
    buffer_close(&args);
}

void target_sim_control(struct target *target, uint32_t node, const char *method,
                        struct bytes params, node_reply_fn reply, void *ctx)
{
    struct target_sim *t = target_sim_of(target);
    struct sim_process *p = target_sim_process(t, node);
    if (!sim_process_running(p)) {
        fail(reply, ctx, ERR_UNREACHABLE, "node is not running");
        return;
    }
    struct reader r = reader_of(params);
    uint32_t count = read_array(&r);
    if (strcmp(method, "eval") == 0) {
        evaluate(t, p, &r, count, reply, ctx);
        return;
    }
    const struct control_method *found = find_control_method(method);
    if (found == NULL) {
        fail(reply, ctx, ERR_INVALID, "unknown control method");
        return;
    }
    struct buffer out = {0};
    struct control_call call = {
        .target = t, .process = p, .node = sim_process_node(p), .params = &r, .out = &out};
    enum err err = invoke(found, &call);
    if (err == ERR_OK) {
        send_result(reply, ctx, &out);
    } else {
        buffer_close(&out);
        fail(reply, ctx, err, call.message);
    }
}

/* ---- events ---------------------------------------------------------------------------------- */

static bool matches_filter(const struct sim_event *e, const struct target_events_filter *filter)
{
    return (filter->name == NULL || strcmp(filter->name, e->name) == 0) &&
           (filter->node == 0 || filter->node - 1 == e->host) && e->time_us >= filter->since_us;
}

/* Writes the event as one map with four common fields, followed by its own. */
static void write_event(struct buffer *out, const struct sim_event *e)
{
    struct reader r = reader_of(slice_bytes(e->fields));
    uint32_t fields = e->fields.size > 0 ? read_map(&r) : 0;
    write_map(out, fields + 4);
    write_u64_field(out, "time_ms", e->time_us / 1000);
    write_u64_field(out, "node", e->host + 1);
    write_text_field(out, "name", e->name);
    write_u64_field(out, "term", e->term);
    for (uint32_t i = 0; i < fields * 2; i++) {
        write_raw(out, read_raw(&r));
    }
}

void target_sim_events(struct target *target, const struct target_events_filter *filter,
                       node_reply_fn reply, void *ctx)
{
    const struct events *events = cluster_events(target_sim_of(target)->cluster);
    uint32_t count = 0;
    for (uint64_t i = events_begin(events); i < events_end(events); i++) {
        count += matches_filter(events_at(events, i), filter);
    }
    struct buffer out = {0};
    write_array(&out, count);
    for (uint64_t i = events_begin(events); i < events_end(events); i++) {
        if (matches_filter(events_at(events, i), filter)) {
            write_event(&out, events_at(events, i));
        }
    }
    send_result(reply, ctx, &out);
}
