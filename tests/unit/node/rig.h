/* Fixture that calls methods on simulated nodes, with JSON parameters and results. The invariants
 * in sim/safety/ are checked continuously. */
#ifndef MK_TESTS_NODE_RIG_H
#define MK_TESTS_NODE_RIG_H

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

#include "../sim/assert_safe.h"
#include "lua/json.h"
#include "sim/cluster.h"

enum { MS = 1000, SECOND = 1000 * MS };

/* Outcome of a call. */
struct reply {
    int count; /* Number of replies received. */
    enum err err;
    char message[512];
    char result[1024]; /* JSON */
};

static inline void rig_on_reply(void *ctx, const struct node_reply *reply)
{
    struct reply *a = ctx;
    a->count++;
    a->err = reply->err;
    snprintf(a->message, sizeof a->message, "%s", reply->message != NULL ? reply->message : "");
    struct buffer text = {0};
    if (reply->result.size > 0) {
        assert_int_equal(json_from_msgpack(reply->result, NULL, &text, NULL), ERR_OK);
    }
    snprintf(a->result, sizeof a->result, "%s", buffer_text(&text));
    buffer_close(&text);
}

static inline struct cluster *rig_start_with(const struct cluster_options *o)
{
    struct cluster *c = cluster_new(o);
    cluster_boot_all(c);
    assert_true(cluster_await_leader(c, 5 * SECOND) != CLUSTER_NO_HOST);
    assert_true(cluster_run(c, SECOND)); /* Wait for all links and the kv state machine. */
    return c;
}

static inline struct cluster *rig_start(uint32_t nodes)
{
    struct cluster_options o = cluster_defaults(7);
    o.nodes = nodes;
    return rig_start_with(&o);
}

static inline void rig_end(struct cluster *c)
{
    assert_safe(c);
    cluster_free(c);
}

/* Starts a call without waiting for the reply. `a` must remain valid until the cluster is freed. */
static inline void rig_send(struct cluster *c, uint32_t host, const char *method,
                            const char *params, struct reply *a)
{
    *a = (struct reply){0};
    struct buffer encoded = {0};
    assert_int_equal(json_to_msgpack(bytes_of_string(params), &encoded, NULL), ERR_OK);
    assert_true(sim_process_call(cluster_host(c, host), bytes_of_string(method),
                                 buffer_bytes(&encoded), rig_on_reply, a));
    assert_int_equal(a->count, 0); /* The callback is never synchronous. */
    buffer_close(&encoded);
}

static inline void rig_await(struct cluster *c, const struct reply *a, uint64_t at_most_us)
{
    uint64_t end_us = world_now_us(cluster_world(c)) + at_most_us;
    while (a->count == 0 && world_step(cluster_world(c), end_us)) {
    }
    assert_int_equal(a->count, 1);
}

static inline struct reply rig_call(struct cluster *c, uint32_t host, const char *method,
                                    const char *params)
{
    struct reply a;
    rig_send(c, host, method, params, &a);
    rig_await(c, &a, 20 * SECOND);
    return a;
}

#define assert_reply(a, result_json)                  \
    do {                                              \
        const struct reply got = (a);                 \
        assert_string_equal(got.message, "");         \
        assert_int_equal(got.err, ERR_OK);            \
        assert_string_equal(got.result, result_json); \
    } while (0)

/* Asserts that a kv read found no key, so the reply contains only the index. */
#define assert_no_value(a)                                          \
    do {                                                            \
        const struct reply got = (a);                               \
        assert_int_equal(got.err, ERR_OK);                          \
        assert_int_equal(strncmp(got.result, "{\"index\":", 9), 0); \
        assert_null(strchr(got.result, ','));                       \
    } while (0)

#define assert_rejected(a, code)                                \
    do {                                                        \
        const struct reply got = (a);                           \
        assert_string_equal(err_name(got.err), err_name(code)); \
    } while (0)

#endif
