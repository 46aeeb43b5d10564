#include "scenario/recording.h"

#include <string.h>

#include "base/match.h"
#include "base/min.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

/* Limits that keep the page small enough for a browser. */
enum { LIST_ITEMS_MAX = 20000, TEXT_BYTES_MAX = 500, ELEMENTS_MAX = 32, DEPTH_MAX = 6 };

#define ELLIPSIS "\xe2\x80\xa6"

void recording_close(struct recording *r)
{
    node_marks_close(&r->marks);
    buffer_close(&r->faults);
    buffer_close(&r->calls);
}

/* ---- shortening values ----------------------------------------------------------------------- */

static void write_short_text(struct buffer *out, struct bytes text)
{
    if (text.size <= TEXT_BYTES_MAX) {
        write_str(out, text);
        return;
    }
    struct buffer start = {0};
    buffer_add(&start, text.data, TEXT_BYTES_MAX);
    buffer_add_format(&start, ELLIPSIS " (%zu bytes)", text.size);
    write_str(out, buffer_bytes(&start));
    buffer_close(&start);
}

static void copy_short_value(struct reader *r, unsigned depth, struct buffer *out);

/* Copies the first elements of a map or array, and adds an ellipsis if it omits any. A container at
 * the maximum depth keeps no elements. */
static void copy_short_container(struct reader *r, unsigned depth, struct buffer *out)
{
    bool is_map = reader_peek(r) == WIRE_MAP;
    uint32_t count = is_map ? read_map(r) : read_array(r);
    uint32_t kept = depth < DEPTH_MAX ? (uint32_t)min_u64(count, ELEMENTS_MAX) : 0;
    uint64_t values_each = is_map ? 2 : 1;
    const bool has_ellipsis = kept < count;
    const uint32_t written = has_ellipsis ? kept + 1 : kept;
    if (is_map) {
        write_map(out, written);
    } else {
        write_array(out, written);
    }
    for (uint64_t i = 0; i < values_each * count; i++) {
        if (i < values_each * kept) {
            copy_short_value(r, depth + 1, out);
        } else {
            read_skip(r);
        }
    }
    if (has_ellipsis) {
        for (uint64_t i = 0; i < values_each; i++) {
            write_text(out, ELLIPSIS);
        }
    }
}

/* Copies the next value, shortening long texts and containers. Binary data becomes text. */
static void copy_short_value(struct reader *r, unsigned depth, struct buffer *out)
{
    enum wire_type type = reader_peek(r);
    if (type == WIRE_STR || type == WIRE_BIN) {
        write_short_text(out, read_str_or_bin(r, SIZE_MAX));
    } else if (type == WIRE_ARRAY || type == WIRE_MAP) {
        copy_short_container(r, depth, out);
    } else {
        write_raw(out, read_raw(r));
    }
}

/* Writes a key and {omitted, items} for a sequence of concatenated values. Only the last
 * LIST_ITEMS_MAX values are kept. */
static void write_list(struct buffer *out, const char *key, struct bytes values)
{
    uint64_t count = 0;
    for (struct reader r = reader_of(values); r.err == ERR_OK && reader_left(&r) > 0; count++) {
        read_skip(&r);
    }
    uint64_t omitted = count - min_u64(count, LIST_ITEMS_MAX);
    write_text(out, key);
    write_map(out, 2);
    write_u64_field(out, "omitted", omitted);
    write_text(out, "items");
    write_array(out, (uint32_t)(count - omitted));
    struct reader r = reader_of(values);
    for (uint64_t i = 0; i < count; i++) {
        if (i < omitted) {
            read_skip(&r);
        } else {
            copy_short_value(&r, 0, out);
        }
    }
}

/* ---- requests of the test -------------------------------------------------------------------- */

/* Returns true for a node_call whose RPC method changes the cluster. The parameters are
 * [cluster, node, method, params]. */
static bool is_changing_call(const char *method, struct bytes params)
{
    static const char *const calls[] = {"propose",         "transfer",       "members_add",
                                        "members_promote", "members_remove", NULL};
    if (strcmp(method, "node_call") != 0) {
        return false;
    }
    char call[32];
    view_as_text(view_at(params, 2), call, sizeof call);
    return is_one_of(bytes_of_string(call), calls);
}

void recording_add_request(struct recording *r, uint64_t time_us, const char *method,
                           struct bytes params)
{
    static const char *const faults[] = {
        "cluster_stop",     "cluster_crash",     "cluster_pause", "cluster_wipe", "cluster_reload",
        "cluster_cut",      "cluster_heal",      "cluster_delay", "cluster_drop", "cluster_skew",
        "cluster_set_wall", "cluster_step_wall", "cluster_disk",  "cluster_mark", NULL};
    struct buffer *out = NULL;
    if (is_one_of(bytes_of_string(method), faults)) {
        out = &r->faults;
    } else if (is_changing_call(method, params)) {
        out = &r->calls;
    }
    if (out != NULL) {
        write_array(out, 3);
        write_u64(out, time_us);
        write_text(out, method);
        write_raw(out, params);
    }
}

/* ---- what the target knows ------------------------------------------------------------------- */

/* Writes an action in the order that parseAction() in the page expects. An array is much smaller
 * than a map, and actions are the bulk of most recordings. */
static void write_action(struct buffer *out, const struct script_action *a)
{
    write_array(out, 12);
    write_u64(out, a->host + 1);
    write_text(out, script_action_kind_name(a->what.kind));
    write_text(out, a->what.call);
    write_text(out, a->what.subject);
    write_text(out, a->site.app);
    write_text(out, a->site.line);
    write_text(out, a->site.callers);
    write_u64(out, a->called_us);
    write_u64(out, a->effect_us);
    write_u64(out, a->returned_us);
    write_text(out, a->returned_us != 0 && a->err != ERR_OK ? err_name(a->err) : "");
    write_text(out, call_fault_name(a->fault.kind));
}

/* Returns true for watches, lease renewals and the work of the app manager, which continue whatever
 * the scripts do, and for the reads by which a test polls. */
static bool is_background(const struct script_action *a)
{
    return action_is_background(&a->what) || strcmp(a->site.app, "(manager)") == 0 ||
           (a->what.kind == ACTION_READ && strcmp(a->site.app, "eval") == 0);
}

/* Writes three lists, so that frequent actions do not displace the important ones. */
static void write_actions(struct buffer *out, struct target *t)
{
    struct buffer leases = {0}, actions = {0}, background = {0};
    const struct script_actions *all = t->vtable->actions != NULL ? t->vtable->actions(t) : NULL;
    for (uint64_t number = 1; all != NULL && number <= script_actions_count(all); number++) {
        const struct script_action *a = script_actions_at(all, number);
        if (a->what.kind == ACTION_ACQUIRE || a->what.kind == ACTION_RELEASE) {
            write_action(&leases, a);
        } else {
            write_action(is_background(a) ? &background : &actions, a);
        }
    }
    write_list(out, "leases", buffer_bytes(&leases));
    write_list(out, "actions", buffer_bytes(&actions));
    write_list(out, "background", buffer_bytes(&background));
    buffer_close(&leases);
    buffer_close(&actions);
    buffer_close(&background);
}

static void write_programs(struct buffer *out, struct target *t)
{
    struct buffer runs = {0};
    if (t->vtable->programs != NULL) {
        t->vtable->programs(t, &(struct run_filter){.end = UINT64_MAX}, &runs);
    }
    /* write_list() takes the elements without the header of their array. */
    struct reader r = reader_of(buffer_bytes(&runs));
    read_array(&r);
    write_list(out, "programs", bytes_of(r.at, runs.size > 0 ? reader_left(&r) : 0));
    buffer_close(&runs);
}

static void write_http_requests(struct buffer *out, struct target *t)
{
    const struct http_servers *servers = t->vtable->http_servers(t);
    struct buffer requests = {0};
    for (uint64_t i = 0; i < http_servers_count(servers); i++) {
        const struct http_received *request = http_servers_received(servers, i);
        write_array(&requests, 7);
        write_u64(&requests, request->at_us);
        write_u64(&requests, request->host + 1);
        write_text(&requests, request->method);
        write_text(&requests, request->url);
        write_raw(&requests, slice_bytes(request->fields));
        write_bin(&requests, bytes_of(request->body, request->body_size));
        write_u64(&requests, (uint64_t)request->status);
    }
    write_list(out, "requests", buffer_bytes(&requests));
    buffer_close(&requests);
}

void recording_write(const struct recording *r, struct target *t, uint64_t end_us,
                     struct buffer *out)
{
    write_map(out, 5);
    write_u64_field(out, "number", r->number);
    write_u64_field(out, "nodes", r->nodes);
    write_u64_field(out, "start_us", r->start_us);
    write_u64_field(out, "end_us", end_us);
    write_text(out, "lists");
    write_map(out, 9); /* write_actions() writes three of the lists. */
    write_list(out, "states", buffer_bytes(&r->marks.states));
    write_list(out, "logs", buffer_bytes(&r->marks.logs));
    write_list(out, "faults", buffer_bytes(&r->faults));
    write_list(out, "calls", buffer_bytes(&r->calls));
    write_actions(out, t);
    write_programs(out, t);
    write_http_requests(out, t);
}
