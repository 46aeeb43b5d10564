/* Actions that control processes and inject link, clock and disk faults. */
#include <string.h>

#include "base/alloc.h"
#include "scenario/actions/actions.h"
#include "scenario/options.h"
#include "wire/reader.h"
#include "wire/writer.h"

/* ---- processes ------------------------------------------------------------------------------- */

/* Counts one of the awaited replies. After the last one, replies to the test with the first error,
 * if any. */
static void on_started(void *ctx, const struct node_reply *reply)
{
    struct test_request *request = ctx;
    if (reply->err != ERR_OK && request->err == ERR_OK) {
        request->err =
            err_format(&request->errmsg, reply->err, "%s",
                       reply->message != NULL ? reply->message : err_message(reply->err));
    }
    if (--request->waiting > 0) {
        return;
    }
    if (request->err != ERR_OK) {
        test_request_fail(request, request->err, "%s", request->errmsg.text);
        return;
    }
    struct buffer out = {0};
    write_bool(&out, true);
    test_request_reply_buffer(request, &out);
}

static void start_named_node(struct test_request *request)
{
    struct target *t = request->cluster->target;
    request->node = test_request_next_node(request);
    if (request->node == 0) {
        test_request_fail(request, ERR_INVALID, "no such node");
        return;
    }
    request->waiting = 1;
    t->vtable->start(t, request->node, on_started, request);
}

static void start_initial_members(struct test_request *request)
{
    struct target *t = request->cluster->target;
    request->waiting = 1; /* prevents completion until all starts are issued */
    for (uint32_t node = 1; node <= request->cluster->options.nodes; node++) {
        if (!t->vtable->alive(t, node)) {
            request->waiting++;
            t->vtable->start(t, node, on_started, request);
        }
    }
    on_started(request, &(struct node_reply){.err = ERR_OK});
}

/* cluster_start [cluster, node or nil] -> true. nil starts the initial members that are down. */
void action_start(struct test_request *request)
{
    if (test_request_next_is_nil(request)) {
        start_initial_members(request);
    } else {
        start_named_node(request);
    }
}

/* cluster_stop [cluster, node] */
void action_stop(struct test_request *request)
{
    request->cluster->target->vtable->stop(request->cluster->target, request->node,
                                           test_request_forward_reply, request);
}

static bool parse_crash_option(struct reader *r, struct bytes key, void *ctx)
{
    struct target_crash *how = ctx;
    if (bytes_is(key, "host")) {
        how->host = read_bool(r);
    } else if (bytes_is(key, "auto_restart")) {
        how->auto_restart = read_bool(r);
    } else {
        return false;
    }
    return true;
}

/* cluster_crash [cluster, node, {host, auto_restart}] */
void action_crash(struct test_request *request)
{
    struct target_crash how = {0};
    if (test_request_next_fields(request, parse_crash_option, &how, "host, auto_restart")) {
        request->cluster->target->vtable->crash(request->cluster->target, request->node, &how,
                                                test_request_forward_reply, request);
    }
}

/* cluster_pause [cluster, node, paused] */
void action_pause(struct test_request *request)
{
    struct target *t = request->cluster->target;
    uint32_t node = request->node;
    bool paused = read_bool(&request->params);
    if (!t->vtable->alive(t, node)) {
        test_request_fail_node(request, node, ERR_NOT_FOUND, "node is not running");
        return;
    }
    t->vtable->pause(t, node, paused);
    test_request_reply_nil(request);
}

/* cluster_wipe [cluster, node] */
void action_wipe(struct test_request *request)
{
    struct target *t = request->cluster->target;
    struct errmsg errmsg = {""};
    enum err e = t->vtable->wipe(t, request->node, &errmsg);
    if (e != ERR_OK) {
        test_request_fail_node(request, request->node, e, errmsg.text);
        return;
    }
    test_request_reply_nil(request);
}

/* cluster_reload [cluster, node, force, {scripts, config} or nil] -> {apps, restart} */
void action_reload(struct test_request *request)
{
    bool force = read_bool(&request->params);
    struct target *t = request->cluster->target;
    if (test_request_next_is_nil(request)) {
        t->vtable->reload(t, request->node, NULL, force, test_request_forward_reply, request);
        return;
    }
    struct target_options *options = NEW(struct target_options);
    struct errmsg errmsg = {""};
    enum err e = options_read_scripts(read_raw(&request->params), options, &errmsg);
    if (e != ERR_OK) {
        target_options_free(options);
        test_request_fail(request, e, "%s", errmsg.text);
        return;
    }
    /* The target borrows the options until the next reload, so the cluster keeps the new ones, and
     * the previous ones are freed only after the call. */
    struct target_options *before = request->cluster->reloaded[request->node - 1];
    request->cluster->reloaded[request->node - 1] = options;
    request->cluster->has_other_writers |= options->scripts_count > 0;
    /* This may free the request. */
    t->vtable->reload(t, request->node, options, force, test_request_forward_reply, request);
    target_options_free(before);
}

/* node_process [cluster, node] -> "down", "paused" or "running" */
void action_process(struct test_request *request)
{
    struct buffer out = {0};
    const struct target *t = request->cluster->target;
    if (!t->vtable->alive(t, request->node)) {
        write_text(&out, "down");
    } else {
        write_text(&out, t->vtable->paused(t, request->node) ? "paused" : "running");
    }
    test_request_reply_buffer(request, &out);
}

/* ---- links ----------------------------------------------------------------------------------- */

static const struct {
    const char *name;
    unsigned types;
} message_types[] = {
    {"vote", TARGET_VOTE},
    {"append", TARGET_APPEND},
    {"snapshot", TARGET_SNAPSHOT},
    {"install_snapshot", TARGET_SNAPSHOT},
    {"timeout_now", TARGET_TIMEOUT_NOW},
    {"vote_reply", TARGET_VOTE_REPLY},
    {"append_reply", TARGET_APPEND_REPLY},
    {"snapshot_reply", TARGET_SNAPSHOT_REPLY},
    {"other", TARGET_OTHER},
    {"requests", TARGET_REQUESTS},
    {"replies", TARGET_REPLIES},
    {"all", TARGET_MESSAGES},
};

static unsigned read_types(struct reader *r)
{
    struct bytes name = read_str_or_bin(r, TEST_REQUEST_NAME_MAX);
    for (size_t i = 0; i < sizeof message_types / sizeof message_types[0]; i++) {
        if (bytes_is(name, message_types[i].name)) {
            return message_types[i].types;
        }
    }
    reader_fail(r, ERR_INVALID);
    return 0;
}

/* message_types [] -> array of names, used by check.lua to validate arguments */
void action_message_types(struct test_request *request)
{
    const size_t count = sizeof message_types / sizeof message_types[0];
    struct buffer out = {0};
    write_array(&out, (uint32_t)count);
    for (size_t i = 0; i < count; i++) {
        write_text(&out, message_types[i].name);
    }
    test_request_reply_buffer(request, &out);
}

static struct target_link request_link(const struct test_request *request)
{
    return (struct target_link){.from = request->node, .to = request->to};
}

/* cluster_cut [cluster, from, to, cut] */
void action_cut(struct test_request *request)
{
    struct target_link link = request_link(request);
    request->cluster->target->vtable->cut(request->cluster->target, link,
                                          read_bool(&request->params));
    test_request_reply_nil(request);
}

/* cluster_heal [cluster] */
void action_heal(struct test_request *request)
{
    request->cluster->target->vtable->heal(request->cluster->target);
    test_request_reply_nil(request);
}

static double read_probability(struct reader *r)
{
    double p = read_f64(r);
    if (!(p >= 0 && p <= 1)) {
        reader_fail(r, ERR_INVALID);
    }
    return p;
}

static bool parse_delay_option(struct reader *r, struct bytes key, void *ctx)
{
    struct target_delay *rule = ctx;
    if (bytes_is(key, "min_ms")) {
        rule->min_us = read_ms_as_us(r);
    } else if (bytes_is(key, "max_ms")) {
        rule->max_us = read_ms_as_us(r);
    } else if (bytes_is(key, "type")) {
        rule->types = read_types(r);
    } else if (bytes_is(key, "probability")) {
        rule->probability = read_probability(r);
    } else {
        return false;
    }
    return true;
}

/* cluster_delay [cluster, from, to, {min_ms, max_ms, type, probability}] */
void action_delay(struct test_request *request)
{
    struct target_link link = request_link(request);
    struct target_delay rule = {.types = TARGET_MESSAGES, .probability = 1};
    if (!test_request_next_fields(request, parse_delay_option, &rule,
                                  "min_ms, max_ms, probability (0 to 1), type")) {
        return;
    }
    if (rule.min_us > rule.max_us) {
        test_request_fail(request, ERR_INVALID, "delay: the minimum exceeds the maximum");
        return;
    }
    request->cluster->target->vtable->delay(request->cluster->target, link, &rule);
    test_request_reply_nil(request);
}

static bool parse_drop_option(struct reader *r, struct bytes key, void *ctx)
{
    struct target_drop *rule = ctx;
    if (bytes_is(key, "p")) {
        rule->probability = read_probability(r);
    } else if (bytes_is(key, "type")) {
        rule->types = read_types(r);
    } else if (bytes_is(key, "count")) {
        rule->count = read_u64(r);
    } else {
        return false;
    }
    return true;
}

/* cluster_drop [cluster, from, to, {p, type, count}] */
void action_drop(struct test_request *request)
{
    struct target_link link = request_link(request);
    struct target_drop rule = {.types = TARGET_MESSAGES, .probability = 1};
    if (test_request_next_fields(request, parse_drop_option, &rule, "p (0 to 1), count, type")) {
        request->cluster->target->vtable->drop(request->cluster->target, link, &rule);
        test_request_reply_nil(request);
    }
}

struct rpcs_filter {
    uint64_t node;
    unsigned types;
};

static bool parse_rpcs_option(struct reader *r, struct bytes key, void *ctx)
{
    struct rpcs_filter *filter = ctx;
    if (bytes_is(key, "node")) {
        filter->node = read_u64(r);
    } else if (bytes_is(key, "type")) {
        filter->types = read_types(r);
    } else {
        return false;
    }
    return true;
}

/* cluster_rpcs [cluster, {node, type}] -> {count, bytes} */
void action_rpcs(struct test_request *request)
{
    struct rpcs_filter filter = {.types = TARGET_REQUESTS};
    if (!test_request_next_fields(request, parse_rpcs_option, &filter, "node, type")) {
        return;
    }
    const struct target *t = request->cluster->target;
    struct target_rpcs sum = t->vtable->rpcs(t, (uint32_t)filter.node, filter.types);
    struct buffer out = {0};
    write_map(&out, 2);
    write_text(&out, "count");
    write_u64(&out, sum.count);
    write_text(&out, "bytes");
    write_u64(&out, sum.bytes);
    test_request_reply_buffer(request, &out);
}

/* ---- clocks and disks ------------------------------------------------------------------------ */

static void reply_status(struct test_request *request, enum err err, const struct errmsg *errmsg)
{
    if (err == ERR_OK) {
        test_request_reply_nil(request);
    } else {
        test_request_fail(request, err, "%s", errmsg->text);
    }
}

/* cluster_skew [cluster, node, offset_ms, ppm] */
void action_skew(struct test_request *request)
{
    struct target *t = request->cluster->target;
    uint32_t node = request->node;
    int64_t offset_ms = read_i64(&request->params);
    int64_t ppm = read_i64(&request->params);
    struct errmsg errmsg = {""};
    if (t->vtable->skew == NULL) {
        test_request_fail(request, ERR_INVALID,
                          "clock skew requires simulation: use t.requires(\"sim\")");
    } else if (request->params.err != ERR_OK || ppm < INT32_MIN || ppm > INT32_MAX) {
        test_request_fail(request, ERR_INVALID,
                          "skew(id, offset_ms, ppm): arguments must be integers");
    } else {
        enum err err = t->vtable->skew(t, node, offset_ms, (int32_t)ppm, &errmsg);
        reply_status(request, err, &errmsg);
    }
}

#define WALL_MS_MAX INT64_C(253402300799999) /* the end of the year 9999 */

/* cluster_set_wall [cluster, node, wall_ms] */
void action_set_wall(struct test_request *request)
{
    struct target *t = request->cluster->target;
    int64_t wall_ms = read_i64(&request->params);
    if (t->vtable->step_wall == NULL) {
        test_request_fail(request, ERR_INVALID,
                          "setting clocks requires simulation: use t.requires(\"sim\")");
    } else if (request->params.err != ERR_OK || wall_ms < 0 || wall_ms > WALL_MS_MAX) {
        test_request_fail(request, ERR_INVALID,
                          "set_wall(id, wall_ms): wall_ms must be an integer Unix time in ms");
    } else {
        t->vtable->step_wall(t, request->node, wall_ms - t->vtable->wall_ms(t, request->node));
        test_request_reply_nil(request);
    }
}

/* cluster_step_wall [cluster, node, by_ms] */
void action_step_wall(struct test_request *request)
{
    struct target *t = request->cluster->target;
    int64_t by_ms = read_i64(&request->params);
    if (t->vtable->step_wall == NULL || by_ms < -WALL_MS_MAX || by_ms > WALL_MS_MAX) {
        test_request_fail(request, ERR_INVALID, "cannot step the wall clock");
    } else {
        t->vtable->step_wall(t, request->node, by_ms);
        test_request_reply_nil(request);
    }
}

struct disk_options {
    struct target_disk fault;
    char file[256];
};

static bool parse_disk_option(struct reader *r, struct bytes key, void *ctx)
{
    struct disk_options *o = ctx;
    if (bytes_is(key, "ms")) {
        o->fault.slower_us = read_ms_as_us(r);
    } else if (bytes_is(key, "bytes")) {
        o->fault.bytes = read_u64(r);
    } else if (bytes_is(key, "offset")) {
        o->fault.offset = read_u64(r);
    } else if (bytes_is(key, "of")) {
        struct bytes of = read_str_or_bin(r, TEST_REQUEST_NAME_MAX);
        o->fault.script_disk = bytes_is(of, "scripts");
        if (!o->fault.script_disk && !bytes_is(of, "log")) {
            reader_fail(r, ERR_INVALID);
        }
    } else if (bytes_is(key, "file")) {
        read_text(r, o->file, sizeof o->file);
        o->fault.file = o->file;
    } else {
        return false;
    }
    return true;
}

/* cluster_disk [cluster, node, kind, {ms, bytes, file, offset, of}] */
void action_disk(struct test_request *request)
{
    struct target *t = request->cluster->target;
    struct disk_options o = {0};
    char kind[TEST_REQUEST_NAME_MAX];
    test_request_next_text(request, kind, sizeof kind);
    o.fault.kind = kind;
    if (!test_request_next_fields(request, parse_disk_option, &o,
                                  "ms, bytes, file, offset, of (\"log\", \"scripts\")")) {
        return;
    }
    if (t->vtable->disk == NULL) {
        test_request_fail(request, ERR_INVALID,
                          "disk faults require simulation: use t.requires(\"sim\")");
        return;
    }
    struct errmsg errmsg = {""};
    enum err err = t->vtable->disk(t, request->node, &o.fault, &errmsg);
    reply_status(request, err, &errmsg);
}
