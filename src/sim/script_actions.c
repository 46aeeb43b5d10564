#include "sim/script_actions.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/text.h"
#include "base/url.h"
#include "node/api/params.h"
#include "sim/sim_net.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { FIRST_CAPACITY = 64, US_PER_MS = 1000 };

struct script_actions {
    struct world *world;
    struct mock_handler observer;
    bool records_all;
    struct script_action *actions;
    uint64_t count, capacity;
    /* For each host, the numbers (uint64_t) of the actions whose replies are queued. */
    struct buffer replied[SIM_NET_HOSTS_MAX];
};

const char *script_action_kind_name(enum script_action_kind kind)
{
    static const char *const names[] = {
        [ACTION_HTTP] = "http",       [ACTION_PROGRAM] = "program", [ACTION_READ] = "read",
        [ACTION_WRITE] = "write",     [ACTION_MESSAGE] = "message", [ACTION_ACQUIRE] = "acquire",
        [ACTION_RELEASE] = "release", [ACTION_SOCKET] = "socket",   [ACTION_FILE] = "file",
    };
    return names[kind];
}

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

/* Reports the first point of the newest action, and returns its number. */
static uint64_t announce(const struct script_actions *all, const char *mock)
{
    const struct script_action *a = script_actions_at(all, all->count);
    struct buffer input = {0};
    write_map(&input, 13);
    write_text_field(&input, "point", a->returned_us != 0 ? "after" : "before");
    write_text_field(&input, "mock", mock);
    write_text_field(&input, "kind", script_action_kind_name(a->kind));
    write_text_field(&input, "call", a->call);
    write_text(&input, "subject");
    write_bin(&input, bytes_of_string(a->subject));
    write_text_field(&input, "app", a->site.app);
    write_text_field(&input, "at", a->site.line);
    write_text_field(&input, "callers", a->site.callers);
    write_bool_field(&input, "is_library", a->site.is_library);
    write_bool_field(&input, "is_blocking", a->is_blocking);
    write_bool_field(&input, "is_stream", a->is_stream);
    write_u64_field(&input, "timeout_ms", a->timeout_us / US_PER_MS);
    write_u64_field(&input, "ttl_ms", a->ttl_ms);
    submit_take(all, all->count, &input);
    return all->count;
}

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
    if (all->count == all->capacity) {
        all->capacity = all->capacity == 0 ? FIRST_CAPACITY : all->capacity * 2;
        all->actions = alloc_resize(all->actions, all->capacity, sizeof *all->actions);
    }
    struct script_action *a = &all->actions[all->count++];
    *a = (struct script_action){
        .host = origin.host, .kind = kind, .called_us = world_now_us(all->world)};
    script_host_call_site(origin.scripts, &a->site);
    return a;
}

/* Appends text to a string as a single line. */
static void add_text(char *out, size_t capacity, struct bytes text)
{
    size_t size = strlen(out);
    for (size_t i = 0; i < text.size; i++) {
        if (size == capacity - 1) {
            memcpy(out + size - 3, "...", 3);
            break;
        }
        out[size++] = text.data[i] < ' ' || text.data[i] == 0x7f ? ' ' : (char)text.data[i];
    }
    out[size] = 0;
}

static void add_call(struct script_action *a, struct bytes text)
{
    add_text(a->call, sizeof a->call, text);
}

/* Appends a word to the subject. */
static void add_subject(struct script_action *a, struct bytes text)
{
    if (a->subject[0] != 0 && text.size > 0) {
        add_text(a->subject, sizeof a->subject, bytes_of_string(" "));
    }
    add_text(a->subject, sizeof a->subject, text);
}

uint64_t script_actions_begin_http(struct script_actions *all, struct script_action_origin origin,
                                   const struct http_spec *spec, const char *mock_url)
{
    if (!is_recording(all)) {
        return 0;
    }
    char url[URL_TEXT_MAX];
    struct script_action *a = add_action(all, origin, ACTION_HTTP);
    add_call(a, bytes_of_string(spec->method));
    add_subject(a, bytes_of_string(url_text(spec->url, url)));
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
    add_call(a, bytes_of_string(what->call));
    add_subject(a, bytes_of_string(what->address));
    struct bytes text = what->data;
    while (text.size > 0 && text.data[text.size - 1] <= ' ') {
        text.size--;
    }
    add_subject(a, text);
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
    add_call(a, bytes_of_string(argv[0]));
    for (size_t i = 1; argv[i] != NULL; i++) {
        add_subject(a, bytes_of_string(argv[i]));
    }
    return announce(all, argv[0]);
}

uint64_t script_actions_begin_file(struct script_actions *all, struct script_action_origin origin,
                                   const struct files_request *request)
{
    static const char *const names[] = {
        [FILES_READ] = "fs.read",      [FILES_WRITE] = "fs.write",   [FILES_STAT] = "fs.stat",
        [FILES_LIST] = "fs.list",      [FILES_REMOVE] = "fs.remove", [FILES_APPEND] = "fs.append",
        [FILES_DISCARD] = "fs.discard"};
    if (!is_recording(all)) {
        return 0;
    }
    struct script_action *a = add_action(all, origin, ACTION_FILE);
    add_call(a, bytes_of_string(names[request->operation]));
    add_subject(a, bytes_of_string(request->path));
    return announce(all, "mk.fs");
}

void script_actions_add_lease(struct script_actions *all, struct script_action_origin origin,
                              const char *name, bool is_held)
{
    if (is_recording(all)) {
        struct script_action *a =
            add_action(all, origin, is_held ? ACTION_ACQUIRE : ACTION_RELEASE);
        add_call(a, bytes_of_string(script_action_kind_name(a->kind)));
        add_subject(a, bytes_of_string(name));
        a->effect_us = a->returned_us = a->called_us;
        announce(all, "");
    }
}

/* ---- requests to the node -------------------------------------------------------------------- */

/* Returns the contents of a string, or no bytes for another value. */
static struct bytes text_of(struct bytes value)
{
    struct reader r = reader_of(value);
    struct bytes text = read_str_or_bin(&r, SIZE_MAX);
    return r.err == ERR_OK ? text : (struct bytes){0};
}

/* Describes the arguments and options of a command or query. */
static void describe_arguments(struct script_action *a, struct bytes args, struct bytes options)
{
    add_subject(a, text_of(view_get(args, "key")));
    add_subject(a, text_of(view_get(args, "prefix")));
    add_subject(a, text_of(view_get(args, "name")));
    struct bytes ops = view_get(args, "ops");
    for (uint32_t i = 0; i < view_count(ops) && strlen(a->subject) < sizeof a->subject - 1; i++) {
        add_subject(a, text_of(view_get(view_at(ops, i), "key")));
    }
    a->ttl_ms = view_u64(args, "ttl_ms");
    a->is_blocking = !view_is_nil(view_get(options, "changed_from"));
    /* A local read involves no other node, and a blocking read is expected to time out. */
    if (!a->is_blocking && !bytes_is(text_of(view_get(options, "read")), "local")) {
        uint64_t timeout_ms = view_u64(options, "timeout_ms");
        a->timeout_us = params_clamp_timeout(timeout_ms != 0 ? timeout_ms : DEFAULT_TIMEOUT_MS);
    }
}

/* Describes the parameters [machine, name, args, options]. */
static void describe_machine_call(struct script_action *a, struct bytes params)
{
    struct bytes machine = text_of(view_at(params, 0));
    if (!bytes_is(machine, "kv")) {
        add_call(a, machine);
        add_call(a, bytes_of_string("."));
    }
    add_call(a, text_of(view_at(params, 1)));
    describe_arguments(a, view_at(params, 2), view_at(params, 3));
}

uint64_t script_actions_begin_request(struct script_actions *all,
                                      struct script_action_origin origin,
                                      const struct script_request *request)
{
    if (!is_recording(all)) {
        return 0;
    }
    struct bytes method = bytes_of_string(request->method), params = slice_bytes(request->params);
    if (bytes_is(method, "propose") || bytes_is(method, "propose_remotely")) {
        describe_machine_call(add_action(all, origin, ACTION_WRITE), params);
    } else if (bytes_is(method, "renew_leases")) {
        add_call(add_action(all, origin, ACTION_WRITE), bytes_of_string("lease_keep"));
    } else if (bytes_is(method, "query")) {
        describe_machine_call(add_action(all, origin, ACTION_READ), params);
    } else if (bytes_is(method, "range")) {
        struct script_action *a = add_action(all, origin, ACTION_READ);
        add_call(a, bytes_of_string("list"));
        describe_arguments(a, view_at(params, 0), view_at(params, 1));
    } else if (bytes_is(method, "cluster_call") || bytes_is(method, "cluster_send")) {
        struct script_action *a = add_action(all, origin, ACTION_MESSAGE);
        add_call(a, bytes_of_string(bytes_is(method, "cluster_call") ? "call" : "send"));
        add_subject(a, text_of(view_at(params, 1)));
        if (bytes_is(method, "cluster_call")) {
            uint64_t timeout_ms = view_as_u64(view_at(params, 3));
            a->timeout_us = params_clamp_timeout(timeout_ms != 0 ? timeout_ms : DEFAULT_TIMEOUT_MS);
        }
    } else {
        return 0;
    }
    return announce(all, "");
}
