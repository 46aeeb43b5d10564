/* A pending request from a test script, with helpers to read its parameters and reply. Private to
 * the driver and its actions (actions.h). Each request gets exactly one reply, which frees it. */
#ifndef MK_SCENARIO_TEST_REQUEST_H
#define MK_SCENARIO_TEST_REQUEST_H

#include "scenario/driver.h"
#include "wire/reader.h"

enum { TEST_REQUEST_NAME_MAX = 64 }; /* maximum length of an option, method or rule name */

struct test_request {
    struct driver *driver;
    uint64_t id;
    struct reader params;           /* valid only until the action's handler returns */
    struct driver_cluster *cluster; /* NULL if the action has no cluster */
    uint32_t node;                  /* target node, or 0 */
    uint32_t to;                    /* the other end of a link */

    /* State of the actions that reply later. */
    uint32_t waiting; /* outstanding node replies, plus 1 while the calls are being issued */
    enum err err;     /* first error among the replies */
    struct errmsg errmsg;
    uint32_t history;    /* number of the call in the cluster's history */
    bool checks_history; /* used by action_check() */
    bool ready_only;     /* used by action_leader() */
    uint64_t best_term;  /* highest leader term seen by action_leader() */
    uint32_t best_node;  /* leader of that term; 0 if none, or if ready_only rules it out */
};

/* ---- replies --------------------------------------------------------------------------------- */

void test_request_reply(struct test_request *request, enum err err, const char *message,
                        struct bytes result);
void test_request_reply_nil(struct test_request *request);
/* Replies with the contents of out and closes it. */
void test_request_reply_buffer(struct test_request *request, struct buffer *out);
void test_request_fail(struct test_request *request, enum err err, const char *format, ...)
    __attribute__((format(printf, 3, 4)));
/* Fails the request, prefixing the message with the node name. A NULL or empty message selects the
 * default for err. */
void test_request_fail_node(struct test_request *request, uint32_t node, enum err err,
                            const char *message);
/* Forwards a node's reply to the test. ctx is the request. */
void test_request_forward_reply(void *ctx, const struct node_reply *reply);

/* ---- parameters ---- */

/* Returns true if the next parameter is nil or missing. Does not consume it. */
bool test_request_next_is_nil(struct test_request *request);
/* Reads the next parameter as a NUL-terminated string; nil becomes "". */
void test_request_next_text(struct test_request *request, char *out, size_t capacity);
/* Reads a node number. If it is invalid, returns 0 and sets an error in request->params. */
uint32_t test_request_next_node(struct test_request *request);
/* Reads an option map. The callback parses each value and returns false for an unknown key. On
 * error, fails the request with a message that lists the `known` options, and returns false. */
typedef bool test_option_fn(struct reader *r, struct bytes key, void *ctx);
bool test_request_next_fields(struct test_request *request, test_option_fn *parse, void *ctx,
                              const char *known);
/* Reads a duration in milliseconds, which may be fractional, and returns it in microseconds. */
uint64_t read_ms_as_us(struct reader *r);

#endif
