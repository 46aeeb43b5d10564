#include "sim/script_actions.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "base/text.h"
#include "base/url.h"
#include "node/api/params.h"
#include "sim/sim_net.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { FIRST_CAPACITY = 64, US_PER_MS = 1000 };
/* The parameters of the request cluster_call are [member ID, topic, payload, timeout_ms]. */
enum { CLUSTER_CALL_TIMEOUT_INDEX = 3 };

struct script_actions {
    struct world *world;
    struct mock_handler observer;
    bool records_all;
    struct script_action *actions;
    uint64_t count, capacity;
    /* For each host, the numbers (uint64_t) of the actions whose replies are queued. */
    struct buffer replied[SIM_NET_HOSTS_MAX];
};

const char *call_fault_name(enum call_fault_kind kind)
{
    static const char *const names[CALL_FAULT_KINDS] = {
        [CALL_FAULT_NONE] = "",
        [CALL_FAULT_LOSE_REQUEST] = "lose_request",
        [CALL_FAULT_LOSE_REPLY] = "lose_reply",
        [CALL_FAULT_RESET] = "reset",
        [CALL_FAULT_PARTIAL] = "partial",
        [CALL_FAULT_REFUSE] = "refuse",
        [CALL_FAULT_ERROR] = "error",
        [CALL_FAULT_SLOW] = "slow",
        [CALL_FAULT_LATE] = "late",
    };
    return names[kind];
}

struct script_actions *script_actions_new(struct world *w)
{
    struct script_actions *all = NEW(struct script_actions);
    all->world = w;
    return all;
}

void script_actions_free(struct script_actions *all)
{
    if (all == NULL) {
        return;
    }
    for (uint32_t host = 0; host < SIM_NET_HOSTS_MAX; host++) {
        buffer_close(&all->replied[host]);
    }
    free(all->actions);
    free(all);
}

void script_actions_observe(struct script_actions *all, const struct mock_handler *observer)
{
    all->observer = *observer;
}

void script_actions_record_all(struct script_actions *all)
{
    all->records_all = true;
}

uint64_t script_actions_count(const struct script_actions *all)
{
    return all->count;
}

const struct script_action *script_actions_at(const struct script_actions *all, uint64_t number)
{
    ASSERT(number >= 1 && number <= all->count);
    return &all->actions[number - 1];
}

bool script_actions_set_fault(struct script_actions *all, uint64_t number, struct call_fault fault)
{
    if (number < 1 || number > all->count) {
        return false;
    }
    all->actions[number - 1].fault = fault;
    return true;
}

struct call_fault script_actions_fault(const struct script_actions *all, uint64_t number)
{
    return number != 0 ? script_actions_at(all, number)->fault : (struct call_fault){0};
}

/* ---- points ---------------------------------------------------------------------------------- */

/* Passes the description of a point to the observer, if there is one. */
static void submit_take(const struct script_actions *all, uint64_t number, struct buffer *input)
{
    if (all->observer.submit != NULL) {
        const struct mock_call call = {.handler_id = all->observer.id,
                                       .number = number,
                                       .host = script_actions_at(all, number)->host,
                                       .input = buffer_bytes(input)};
        all->observer.submit(all->observer.ctx, &call);
    }
    buffer_close(input);
}

/* Reports the first point of the newest action, and returns its number. The first point is "after"
 * for an action that takes no time. */
static uint64_t announce(const struct script_actions *all, const char *mock)
{
    const struct script_action *a = script_actions_at(all, all->count);
    struct buffer input = {0};
    write_map(&input, 14);
    write_text_field(&input, "point", a->returned_us != 0 ? "after" : "before");
    write_text_field(&input, "mock", mock);
    write_text_field(&input, "kind", script_action_kind_name(a->what.kind));
    write_text_field(&input, "call", a->what.call);
    write_text(&input, "subject");
    write_bin(&input, bytes_of_string(a->what.subject));
    write_text_field(&input, "app", a->site.app);
    write_text_field(&input, "at", a->site.line);
    write_text_field(&input, "callers", a->site.callers);
    write_text_field(&input, "entry", a->site.entry);
    write_bool_field(&input, "is_library", a->site.is_library);
    write_bool_field(&input, "is_blocking", a->what.is_blocking);
    write_bool_field(&input, "is_stream", a->is_stream);
    write_u64_field(&input, "timeout_ms", a->timeout_us / US_PER_MS);
    write_u64_field(&input, "ttl_ms", a->ttl_ms);
    submit_take(all, all->count, &input);
    return all->count;
}

/* Reports a later point of an action. */
static void notify(const struct script_actions *all, uint64_t number, const char *point)
{
    const struct script_action *a = script_actions_at(all, number);
    struct buffer input = {0};
    write_map(&input, 3);
    write_text_field(&input, "point", point);
    write_text_field(&input, "error", a->err != ERR_OK ? err_name(a->err) : "");
    write_text(&input, "status");
    write_i64(&input, a->status);
    submit_take(all, number, &input);
}

void script_actions_set_status(struct script_actions *all, uint64_t number, int status)
{
    if (number != 0) {
        all->actions[number - 1].status = status;
    }
}

void script_actions_on_effect(struct script_actions *all, uint64_t number)
{
    if (number != 0) {
        all->actions[number - 1].effect_us = world_now_us(all->world);
        notify(all, number, "effect");
    }
}

void script_actions_on_reply(struct script_actions *all, uint64_t number, enum err err)
{
    if (number != 0 && all->actions[number - 1].returned_us == 0) {
        struct script_action *a = &all->actions[number - 1];
        a->err = err;
        buffer_add(&all->replied[a->host], &number, sizeof number);
    }
}

void script_actions_on_run(struct script_actions *all, uint32_t host)
{
    struct buffer *replied = &all->replied[host];
    for (size_t at = 0; at < replied->size; at += sizeof(uint64_t)) {
        uint64_t number;
        memcpy(&number, replied->data + at, sizeof number);
        if (all->actions[number - 1].returned_us == 0) { /* Two tasks can wait for one program. */
            all->actions[number - 1].returned_us = world_now_us(all->world);
            notify(all, number, "after");
        }
    }
    buffer_clear(replied);
}

void script_actions_on_exit(struct script_actions *all, uint32_t host)
{
    buffer_clear(&all->replied[host]);
}

/* ---- beginning an action --------------------------------------------------------------------- */

static bool is_recording(const struct script_actions *all)
{
    return all->records_all || all->observer.submit != NULL;
}

/* Appends an action. Its number is the new value of all->count. */
static struct script_action *add_action(struct script_actions *all,
                                        struct script_action_origin origin,
                                        enum script_action_kind kind)
{
    ARRAY_MAKE_ROOM(all->actions, all->count, all->capacity, FIRST_CAPACITY);
    struct script_action *a = &all->actions[all->count++];
    *a = (struct script_action){
        .host = origin.host, .what.kind = kind, .called_us = world_now_us(all->world)};
    script_host_call_site(origin.scripts, &a->site);
    return a;
}

uint64_t script_actions_begin_http(struct script_actions *all, struct script_action_origin origin,
                                   const struct http_spec *spec, const char *mock_url)
{
    if (!is_recording(all)) {
        return 0;
    }
    char url[URL_TEXT_MAX];
    struct script_action *a = add_action(all, origin, ACTION_HTTP);
    action_add_call(&a->what, bytes_of_string(spec->method));
    action_add_subject(&a->what, bytes_of_string(url_text(spec->url, url)));
    a->timeout_us = spec->timeout_us;
    return announce(all, mock_url);
}

uint64_t script_actions_begin_socket(struct script_actions *all, struct script_action_origin origin,
                                     const struct script_socket_call *what)
{
    if (!is_recording(all)) {
        return 0;
    }
    struct script_action *a = add_action(all, origin, ACTION_SOCKET);
    action_add_call(&a->what, bytes_of_string(what->call));
    action_add_subject(&a->what, bytes_of_string(what->address));
    /* The subject omits trailing white space and control characters, such as a line ending. */
    struct bytes text = what->data;
    while (text.size > 0 && text.data[text.size - 1] <= ' ') {
        text.size--;
    }
    action_add_subject(&a->what, text);
    a->is_stream = !what->is_datagram;
    a->timeout_us = what->timeout_us;
    return announce(all, what->address);
}

uint64_t script_actions_begin_program(struct script_actions *all,
                                      struct script_action_origin origin, const char *const *argv)
{
    if (!is_recording(all)) {
        return 0;
    }
    struct script_action *a = add_action(all, origin, ACTION_PROGRAM);
    action_add_call(&a->what, bytes_of_string(argv[0]));
    for (size_t i = 1; argv[i] != NULL; i++) {
        action_add_subject(&a->what, bytes_of_string(argv[i]));
    }
    return announce(all, argv[0]);
}

uint64_t script_actions_begin_file(struct script_actions *all, struct script_action_origin origin,
                                   const struct files_request *request)
{
    if (!is_recording(all)) {
        return 0;
    }
    struct script_action *a = add_action(all, origin, ACTION_FILE);
    action_add_call(&a->what, bytes_of_string(action_file_call(request->operation)));
    action_add_subject(&a->what, bytes_of_string(request->path));
    return announce(all, "mk.fs");
}

void script_actions_add_lease(struct script_actions *all, struct script_action_origin origin,
                              const char *name, bool is_held)
{
    if (is_recording(all)) {
        struct script_action *a =
            add_action(all, origin, is_held ? ACTION_ACQUIRE : ACTION_RELEASE);
        action_add_call(&a->what, bytes_of_string(script_action_kind_name(a->what.kind)));
        action_add_subject(&a->what, bytes_of_string(name));
        a->effect_us = a->returned_us = a->called_us;
        announce(all, "");
    }
}

/* ---- requests to the node -------------------------------------------------------------------- */

static uint64_t request_timeout_us(struct bytes encoded_ms)
{
    uint64_t timeout_ms = view_as_u64(encoded_ms);
    return params_clamp_timeout(timeout_ms != 0 ? timeout_ms : DEFAULT_TIMEOUT_MS);
}

/* Returns the longest TTL of the leases that a command grants or renews, or 0. */
static uint64_t find_longest_ttl_ms(struct bytes args)
{
    uint64_t longest_ms = view_u64(args, "ttl_ms");
    struct reader r = reader_of(view_get(args, "ttls_ms"));
    for (uint32_t left = read_array(&r); left > 0 && r.err == ERR_OK; left--) {
        longest_ms = max_u64(longest_ms, read_u64(&r));
    }
    return longest_ms;
}

uint64_t script_actions_begin_request(struct script_actions *all,
                                      struct script_action_origin origin,
                                      const struct script_request *request)
{
    struct action what = {0};
    struct action_params params;
    if (!is_recording(all) || !action_describe_request(request, &what, &params)) {
        return 0;
    }
    struct script_action *a = add_action(all, origin, what.kind);
    a->what = what;
    a->ttl_ms = find_longest_ttl_ms(params.args);
    char level[16];
    /* Only a call that can be lost gets a timeout. A local read involves no other node, and a
     * blocking read is expected to time out. */
    const bool is_command_or_query = params.args.size > 0;
    if (is_command_or_query && !what.is_blocking &&
        strcmp(view_text(params.options, "read", level, sizeof level), "local") != 0) {
        a->timeout_us = request_timeout_us(view_get(params.options, "timeout_ms"));
    } else if (strcmp(request->method, "cluster_call") == 0) {
        a->timeout_us =
            request_timeout_us(view_at(slice_bytes(request->params), CLUSTER_CALL_TIMEOUT_INDEX));
    }
    return announce(all, "");
}
