/* Actions that define mock programs for mk.exec and list their runs. Simulation only. */
#include "scenario/actions/actions.h"
#include "wire/reader.h"

/* A mock must be able to exceed the default limit of mk.exec.run. */
enum { TEXT_BYTES_MAX = 4 << 20 };

static void parse_run_ms(struct reader *r, struct target_program *p)
{
    p->forever = false;
    if (reader_peek(r) != WIRE_ARRAY) {
        p->run_min_us = p->run_max_us = read_ms_as_us(r);
        return;
    }
    read_array_of(r, 2);
    p->run_min_us = read_ms_as_us(r);
    p->run_max_us = read_ms_as_us(r);
}

static bool parse_program_option(struct reader *r, struct bytes key, void *ctx)
{
    struct target_program *p = ctx;
    if (bytes_is(key, "run_ms")) {
        parse_run_ms(r, p);
    } else if (bytes_is(key, "node")) {
        p->node = read_u32_max(r, UINT32_MAX);
    } else if (bytes_is(key, "code")) {
        p->code = (int)read_u32_max(r, 255);
    } else if (bytes_is(key, "stdout")) {
        p->output = read_str_or_bin(r, TEXT_BYTES_MAX);
    } else if (bytes_is(key, "stderr")) {
        p->errors = read_str_or_bin(r, TEXT_BYTES_MAX);
    } else if (bytes_is(key, "stop_ms")) {
        p->handles_stop = true;
        p->stop_us = read_ms_as_us(r);
    } else if (bytes_is(key, "ignores_stop")) {
        p->ignores_stop = read_bool(r);
    } else {
        return false;
    }
    return true;
}

/* cluster_program [cluster, name, {run_ms, code, stdout, stderr, stop_ms, ignores_stop,
 * node}, handler?] */
void action_program(struct test_request *request)
{
    struct target *t = request->cluster->target;
    struct target_program p = {.forever = true};
    char name[TEST_REQUEST_NAME_MAX];
    test_request_next_text(request, name, sizeof name);
    p.name = name;
    if (!test_request_next_fields(request, parse_program_option, &p,
                                  "run_ms, code, stdout, stderr, stop_ms, ignores_stop, node")) {
        return;
    }
    if (t->vtable->program == NULL) {
        test_request_fail(request, ERR_INVALID,
                          "mock programs require simulation: use t.requires(\"sim\")");
    } else if (name[0] == 0 || p.run_min_us > p.run_max_us) {
        test_request_fail(request, ERR_INVALID,
                          "usage: program(name, { run_ms = { min, max }, ... })");
    } else {
        p.handler = action_next_handler(request);
        t->vtable->program(t, &p);
        test_request_reply_nil(request);
    }
}

/* cluster_allow_user [cluster, name, is_allowed, {node}] */
void action_allow_user(struct test_request *request)
{
    struct target *t = request->cluster->target;
    struct target_program p = {0}; /* only for parsing the option "node" */
    char name[TEST_REQUEST_NAME_MAX];
    test_request_next_text(request, name, sizeof name);
    bool is_allowed = read_bool(&request->params);
    if (!test_request_next_fields(request, parse_program_option, &p, "node")) {
        return;
    }
    if (t->vtable->allow_user == NULL) {
        test_request_fail(request, ERR_INVALID,
                          "mock accounts require simulation: use t.requires(\"sim\")");
    } else {
        t->vtable->allow_user(t, p.node, name, is_allowed);
        test_request_reply_nil(request);
    }
}

/* cluster_program_result [cluster, run, {run_ms, code, stdout, stderr}] */
void action_program_result(struct test_request *request)
{
    struct target *t = request->cluster->target;
    struct target_program p = {.forever = true};
    uint64_t run = read_u64(&request->params);
    if (!test_request_next_fields(request, parse_program_option, &p,
                                  "run_ms, code, stdout, stderr")) {
        return;
    }
    if (p.run_min_us > p.run_max_us) {
        test_request_fail(request, ERR_INVALID, "program result: run_ms must be { min, max }");
    } else if (t->vtable->program_result == NULL || !t->vtable->program_result(t, run, &p)) {
        test_request_fail(request, ERR_INVALID, "the program is not waiting for a result");
    } else {
        test_request_reply_nil(request);
    }
}

/* cluster_programs [cluster, index or name?] -> array of the selected runs, or of all */
void action_programs(struct test_request *request)
{
    struct target *t = request->cluster->target;
    if (t->vtable->programs == NULL) {
        test_request_fail(request, ERR_INVALID,
                          "listing program runs requires simulation: use t.requires(\"sim\")");
        return;
    }
    struct run_filter filter = {.end = UINT64_MAX};
    struct bytes name;
    if (reader_peek(&request->params) == WIRE_STR) {
        name = read_str(&request->params, SIZE_MAX);
        filter.name = &name;
    } else if (!test_request_next_is_nil(request)) {
        filter.first = read_u64(&request->params);
        filter.end = filter.first + 1;
    }
    struct buffer out = {0};
    t->vtable->programs(t, &filter, &out);
    test_request_reply_buffer(request, &out);
}
