#include "sim/http_servers.h"

#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "wire/writer.h"

enum { FIRST_CAPACITY = 16, STATUS_OK = 200, STATUS_UNAVAILABLE = 503 };

struct server {
    struct http_server_rule rule; /* owns its url; its body and fields point into the slices */
    struct slice body, fields;
    uint32_t statuses_used; /* position in rule.statuses, which stops at the end */
    LIST_ENTRY(server) link;
};

struct http_servers {
    LIST_HEAD(, server) servers;
    struct http_received *received;
    uint64_t count, capacity;
};

struct http_servers *http_servers_new(void)
{
    struct http_servers *all = NEW(struct http_servers);
    LIST_INIT(&all->servers);
    return all;
}

static void server_free(struct server *s)
{
    free((void *)(uintptr_t)s->rule.url);
    slice_close(&s->body);
    slice_close(&s->fields);
    free(s);
}

void http_servers_free(struct http_servers *all)
{
    if (all == NULL) {
        return;
    }
    for (struct server *s = LIST_FIRST(&all->servers), *next; s != NULL; s = next) {
        next = LIST_NEXT(s, link);
        server_free(s);
    }
    for (uint64_t i = 0; i < all->count; i++) {
        free(all->received[i].method);
        free(all->received[i].url);
        free(all->received[i].body);
        slice_close(&all->received[i].fields);
        slice_close(&all->received[i].response);
    }
    free(all->received);
    free(all);
}

static struct server *find_exact(const struct http_servers *all, const char *url)
{
    struct server *s;
    LIST_FOREACH (s, &all->servers, link) {
        if (strcmp(s->rule.url, url) == 0) {
            return s;
        }
    }
    return NULL;
}

void http_servers_define(struct http_servers *all, const struct http_server_rule *rule)
{
    struct server *old = find_exact(all, rule->url);
    struct server *s = NEW(struct server);
    s->rule = *rule;
    s->rule.url = alloc_string(rule->url);
    s->body = slice_copy(rule->body);
    s->fields = slice_copy(rule->fields);
    s->rule.body = slice_bytes(s->body);
    s->rule.fields = slice_bytes(s->fields);
    if (s->rule.statuses_count == 0) {
        s->rule.statuses[s->rule.statuses_count++] = STATUS_OK;
    }
    LIST_INSERT_HEAD(&all->servers, s, link);
    if (old != NULL) {
        LIST_REMOVE(old, link);
        server_free(old);
    }
}

static struct server *find_longest_prefix(const struct http_servers *all, const char *url)
{
    struct server *best = NULL, *s;
    size_t best_size = 0;
    LIST_FOREACH (s, &all->servers, link) {
        size_t size = strlen(s->rule.url);
        if (size > best_size && strncmp(s->rule.url, url, size) == 0) {
            best = s;
            best_size = size;
        }
    }
    return best;
}

const struct http_server_rule *http_servers_find(const struct http_servers *all, const char *url)
{
    const struct server *s = find_longest_prefix(all, url);
    return s != NULL ? &s->rule : NULL;
}

enum http_outcome http_servers_pick_outcome(const struct http_server_rule *rule, uint32_t host,
                                            struct rng *rng)
{
    if (rule->down || (rule->blocked_hosts & UINT32_C(1) << host) != 0) {
        return HTTP_CONNECT_FAILED;
    }
    if (!rng_chance(rng, rule->failure_rate)) {
        return HTTP_REPLIED;
    }
    /* All outcomes after HTTP_REPLIED are failures. */
    return (enum http_outcome)rng_range(rng, HTTP_REPLIED + 1, HTTP_OUTCOME_COUNT);
}

static int next_status(struct server *s)
{
    if (s->statuses_used < s->rule.statuses_count) {
        s->statuses_used++;
    }
    return s->rule.statuses[s->statuses_used - 1];
}

static char *copy_body(struct bytes body)
{
    char *copy = alloc_bytes(body.size + 1);
    if (body.size > 0) {
        memcpy(copy, body.data, body.size);
    }
    copy[body.size] = 0;
    return copy;
}

static void call_handler(const struct mock_handler *handler, uint64_t number,
                         const struct http_incoming *request)
{
    struct buffer input = {0};
    write_map(&input, 4);
    write_text(&input, "method");
    write_text(&input, request->method);
    write_text(&input, "url");
    write_text(&input, request->url);
    write_text(&input, "headers");
    write_raw(&input, request->fields);
    write_text(&input, "body");
    write_bin(&input, request->body);
    const struct mock_call call = {.handler_id = handler->id,
                                   .number = number,
                                   .host = request->host,
                                   .input = buffer_bytes(&input)};
    handler->submit(handler->ctx, &call);
    buffer_close(&input);
}

uint64_t http_servers_receive(struct http_servers *all, const struct http_incoming *request,
                              enum http_outcome outcome, uint64_t now_us)
{
    struct server *s = find_longest_prefix(all, request->url);
    ASSERT(s != NULL); /* Servers can be replaced but never removed. */
    int status = 0;
    bool is_served = outcome == HTTP_REPLIED || outcome == HTTP_REPLY_LOST;
    bool is_pending = is_served && s->rule.handler.submit != NULL;
    if (is_pending) {
        call_handler(&s->rule.handler, all->count, request);
    } else if (is_served) {
        status = next_status(s);
    } else if (outcome == HTTP_ERROR) {
        status = request->error_status != 0 ? request->error_status : STATUS_UNAVAILABLE;
    }
    ARRAY_MAKE_ROOM(all->received, all->count, all->capacity, FIRST_CAPACITY);
    all->received[all->count] = (struct http_received){
        .host = request->host,
        .method = alloc_string(request->method),
        .url = alloc_string(request->url),
        .body = copy_body(request->body),
        .body_size = request->body.size,
        .fields = slice_copy(request->fields),
        .at_us = now_us,
        .status = status,
        .is_served = is_served,
        .is_pending = is_pending,
    };
    return all->count++;
}

bool http_servers_await(struct http_servers *all, uint64_t number, struct http_waiter waiter)
{
    ASSERT(number < all->count);
    all->received[number].waiter = waiter;
    return all->received[number].is_pending;
}

bool http_servers_resolve(struct http_servers *all, uint64_t number,
                          const struct http_reply *response)
{
    if (number >= all->count || !all->received[number].is_pending) {
        return false;
    }
    struct http_received *r = &all->received[number];
    struct buffer encoded = {0};
    write_http_reply(&encoded, response);
    r->response = slice_copy(buffer_bytes(&encoded));
    buffer_close(&encoded);
    r->status = response->status;
    r->is_pending = false;
    if (r->waiter.resume != NULL) {
        r->waiter.resume(r->waiter.ctx, r->waiter.key);
    }
    return true;
}

void http_servers_mark_delivered(struct http_servers *all, uint64_t number)
{
    ASSERT(number < all->count);
    all->received[number].replied = true;
}

void http_servers_write_response(const struct http_servers *all, uint64_t number,
                                 struct buffer *out)
{
    const struct http_received *r = http_servers_received(all, number);
    if (r->response.size > 0) {
        buffer_add_bytes(out, slice_bytes(r->response));
        return;
    }
    if (!r->is_served) { /* As from a proxy, whose error page is not what the script expects. */
        write_http_reply(
            out, &(struct http_reply){.status = r->status,
                                      .body = bytes_of_string("<html>simulated failure</html>\n")});
        return;
    }
    const struct server *s = find_longest_prefix(all, r->url);
    ASSERT(s != NULL);
    write_http_reply(out, &(struct http_reply){
                              .status = r->status,
                              .fields = s->rule.fields,
                              .body = s->rule.body,
                          });
}

uint64_t http_servers_count(const struct http_servers *all)
{
    return all->count;
}

const struct http_received *http_servers_received(const struct http_servers *all, uint64_t number)
{
    ASSERT(number < all->count);
    return &all->received[number];
}
