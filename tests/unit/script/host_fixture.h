/* A script host with a manual clock and a fake node. Scripts report results through mk.log.info,
 * and tests assert on the captured log. */
#ifndef MK_TESTS_HOST_FIXTURE_H
#define MK_TESTS_HOST_FIXTURE_H

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "base/alloc.h"
#include "base/rng.h"
#include "script/core/host.h"
#include "script/script.h"
#include "wire/reader.h"
#include "wire/writer.h"

/* UNDER_TSAN is 1 in ThreadSanitizer builds. */
#if defined(__SANITIZE_THREAD__)
#define UNDER_TSAN 1
#else
#define UNDER_TSAN 0
#endif

enum { REQUESTS_MAX = 256 };

struct fixture {
    struct clock_port clock;
    struct entropy_port entropy;
    struct log log;
    struct rng rng;
    uint64_t now_us;
    struct script_host *host;
    struct script_view view;
    struct buffer logged; /* log output since the last clear_log() */
    struct script_request *requests[REQUESTS_MAX];
    size_t requests_count;
    /* Optional request handler. If NULL, requests are queued. */
    void (*reply)(struct fixture *f, struct script_request *request);
    bool holds_tenures; /* If false, that request succeeds at once. */
    bool has_replied;   /* fixture_start_tenure() has given the host more to do. */
    uint64_t wakes;
    void *ctx;
};

static inline uint64_t fixture_now_us(void *ctx)
{
    return ((struct fixture *)ctx)->now_us;
}
static inline int64_t fixture_wall_ms(void *ctx)
{
    return 1700000000000 + (int64_t)(((struct fixture *)ctx)->now_us / 1000);
}
static inline void fixture_fill(void *ctx, void *out, size_t size_bytes)
{
    struct fixture *f = ctx;
    uint8_t *bytes = out;
    for (size_t i = 0; i < size_bytes; i++) {
        bytes[i] = (uint8_t)rng_next(&f->rng);
    }
}
static inline void fixture_write(void *sink, const char *line, size_t size_bytes)
{
    struct fixture *f = sink;
    buffer_add(&f->logged, line, size_bytes);
}
/* Answers the requests with which a tenure starts: no earlier leader has left a cleanup command, and
 * the token is that of the leadership. Returns false for any other request. */
static inline bool fixture_start_tenure(struct script_host *host,
                                        const struct script_request *request)
{
    static const char records[] = "mk.cleanup/";
    const struct bytes params = slice_bytes(request->params);
    struct buffer result = {0};
    if (strcmp(request->method, "tenure_token") == 0) {
        write_u64(&result, host->leadership.token);
    } else if (strcmp(request->method, "query") == 0 &&
               memmem(params.data, params.size, records, strlen(records)) != NULL) {
        write_map(&result, 1);
        write_text(&result, "items");
        write_array(&result, 0);
    } else {
        return false;
    }
    script_host_reply(host, request->id, ERR_OK, NULL, slice_copy(buffer_bytes(&result)));
    buffer_close(&result);
    return true;
}
static inline void fixture_request(void *ctx, struct script_request *request)
{
    struct fixture *f = ctx;
    if (fixture_start_tenure(f->host, request)) {
        f->has_replied = true;
        script_request_free(request);
        return;
    }
    if (!f->holds_tenures && strcmp(request->method, "tenures") == 0) {
        script_host_reply(f->host, request->id, ERR_OK, NULL, (struct slice){0});
        script_request_free(request);
        return;
    }
    if (f->reply != NULL) {
        f->reply(f, request);
        script_request_free(request);
        return;
    }
    assert_true(f->requests_count < REQUESTS_MAX);
    f->requests[f->requests_count++] = request;
}
static inline void fixture_wake(void *ctx)
{
    ((struct fixture *)ctx)->wakes++;
}

static inline struct script_options fixture_options(struct fixture *f)
{
    return (struct script_options){
        .clock = &f->clock,
        .entropy = &f->entropy,
        .log = &f->log,
        .simulated = true,
        .limits.budget_us = 100000, /* Infinite loops would take long to reach the default. */
        .node = {.id = "n1", .addr = "127.0.0.1:7118", .version = "0.0", .cluster = "test"},
        .request = fixture_request,
        .wake = fixture_wake,
        .ctx = f,
    };
}

static inline void fixture_init(struct fixture *f)
{
    memset(f, 0, sizeof *f);
    f->now_us = 1000000;
    rng_seed(&f->rng, 42);
    f->clock = (struct clock_port){.ctx = f, .now_us = fixture_now_us, .wall_ms = fixture_wall_ms};
    f->entropy = (struct entropy_port){f, fixture_fill};
    f->log = (struct log){.level = LOG_LEVEL_INFO,
                          .format = LOG_CONSOLE,
                          .wall_ms = fixture_wall_ms,
                          .clock = f,
                          .write = fixture_write,
                          .sink = f};
}

static inline void fixture_open(struct fixture *f)
{
    fixture_init(f);
    struct script_options options = fixture_options(f);
    f->host = script_host_new(&options);
}

static inline void fixture_close(struct fixture *f)
{
    script_host_free(f->host);
    for (size_t i = 0; i < f->requests_count; i++) {
        script_request_free(f->requests[i]);
    }
    buffer_close(&f->logged);
}

static inline void load_named(struct fixture *f, const char *name, const char *source)
{
    struct script_app app = {.name = name, .path = "test.lua", .source = source};
    struct errmsg errmsg = {0};
    enum err err = script_host_load(f->host, &app, &errmsg);
    if (err != ERR_OK) {
        fail_msg("%s: %s", err_name(err), errmsg.text);
    }
}

/* Returns the number of hooks in the list of the host, which is at most 250 ms old. */
static inline uint32_t count_listed_hooks(struct fixture *f)
{
    struct slice hooks = script_host_hooks(f->host);
    struct reader r = reader_of(slice_bytes(hooks));
    uint32_t count = read_array(&r);
    slice_close(&hooks);
    return count;
}

static inline uint64_t run_and_check(struct fixture *f)
{
    uint64_t next_us;
    do {
        f->has_replied = false;
        next_us = script_host_run(f->host);
        script_host_check(f->host);
    } while (f->has_replied);
    return next_us;
}

/* Runs all work that is due. The clock advances only by the scripts' CPU time. */
static inline void settle(struct fixture *f)
{
    for (int i = 0; i < 100000; i++) {
        uint64_t next_us = run_and_check(f);
        if (f->host->busy_until_us > f->now_us) {
            f->now_us = f->host->busy_until_us;
        } else if (next_us > f->now_us) {
            return;
        }
    }
    fail_msg("the host did not become idle");
}

/* Advances the clock by ms, running the host at each deadline. */
static inline void run_for(struct fixture *f, uint64_t ms)
{
    uint64_t end_us = f->now_us + ms * 1000;
    for (;;) {
        uint64_t next_us = run_and_check(f);
        if (next_us > end_us) {
            break;
        }
        if (next_us > f->now_us) {
            f->now_us = next_us;
        }
    }
    f->now_us = end_us;
    run_and_check(f);
}

static inline void load(struct fixture *f, const char *source)
{
    load_named(f, "app", source);
    settle(f);
}

static inline bool was_logged(struct fixture *f, const char *text)
{
    return strstr(buffer_text(&f->logged), text) != NULL;
}
static inline void clear_log(struct fixture *f)
{
    buffer_clear(&f->logged);
}
#define assert_logged(f, text)                                                        \
    do {                                                                              \
        if (!was_logged((f), (text))) {                                               \
            fail_msg("'%s' not found in log: %s", (text), buffer_text(&(f)->logged)); \
        }                                                                             \
    } while (0)
#define assert_not_logged(f, text)                                                     \
    do {                                                                               \
        if (was_logged((f), (text))) {                                                 \
            fail_msg("unexpected '%s' in log: %s", (text), buffer_text(&(f)->logged)); \
        }                                                                              \
    } while (0)

/* ---- Fake node ------------------------------------------------------------------------------- */

static inline void set_view(struct fixture *f)
{
    script_host_set_view(f->host, &f->view);
}

static inline void lead(struct fixture *f, uint64_t term, uint64_t token, uint64_t lease_ms)
{
    f->view.role = SCRIPT_LEADER;
    f->view.term = term;
    f->view.leader_ready = true;
    f->view.token = token;
    snprintf(f->view.leader_id, sizeof f->view.leader_id, "n1");
    f->view.lease_until_us = lease_ms == 0 ? UINT64_MAX : f->now_us + lease_ms * 1000;
    set_view(f);
}

static inline void follow(struct fixture *f, uint64_t term, const char *leader)
{
    f->view.role = SCRIPT_FOLLOWER;
    f->view.term = term;
    f->view.leader_ready = false;
    f->view.token = 0;
    snprintf(f->view.leader_id, sizeof f->view.leader_id, "%s", leader);
    set_view(f);
}

/* Posts an event with one integer field. As on a node, the view is at least as new as the event. */
static inline void post(struct fixture *f, const char *name, const char *key, uint64_t value)
{
    if (strcmp(name, "leader_ready") == 0 && !f->view.leader_ready) {
        lead(f, f->view.term, f->view.token, 0);
    }
    struct script_event *event = script_event_new(name);
    event->time_ms = fixture_wall_ms(f);
    event->term = f->view.term;
    struct buffer fields = {0};
    write_map(&fields, 1);
    write_text(&fields, key);
    write_u64(&fields, value);
    event->fields = slice_copy(buffer_bytes(&fields));
    buffer_close(&fields);
    script_host_post(f->host, event);
}

/* Dequeues the oldest request. The caller frees it. */
static inline struct script_request *next_request(struct fixture *f)
{
    if (f->requests_count == 0) {
        fail_msg("no request was sent; log: %s", buffer_text(&f->logged));
    }
    struct script_request *request = f->requests[0];
    f->requests_count--;
    memmove(&f->requests[0], &f->requests[1], f->requests_count * sizeof f->requests[0]);
    return request;
}

static inline void reply_u64(struct fixture *f, uint64_t id, uint64_t value)
{
    struct buffer result = {0};
    write_u64(&result, value);
    script_host_reply(f->host, id, ERR_OK, NULL, slice_copy(buffer_bytes(&result)));
    buffer_close(&result);
}

#endif
