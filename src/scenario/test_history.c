#include "scenario/test_history.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/hash_table.h"
#include "checker/linearizability.h"
#include "wire/reader.h"
#include "wire/view.h"

enum { NAME_MAX_BYTES = 64 };

/* A key that can change in ways that the checker does not know, in the form of format_value(). */
struct excluded {
    UT_hash_handle hh;
    size_t size;
    uint8_t key[];
};

/* Excluded keys with from <= key < to. If `to` is empty, there is no upper bound. The bounds have
 * no quotes, which would change the order of the keys. */
struct excluded_range {
    struct slice from, to;
    bool is_prefix; /* treat from as a prefix */
};

/* Calls are buffered until the check, when all exclusions are known. */
struct call {
    enum history_function function;
    struct slice key, value; /* from format_value(), because the checker prints them as they are */
    bool has_value;          /* false for a delete */
    struct slice result;     /* the value that a read returned, in the same form */
    bool has_result;         /* false if the read found no value */
    enum history_outcome outcome;
};

/* The invocation or the end of a call. The events are in the order of their occurrence. */
struct call_event {
    uint32_t call;
    bool is_end;
    uint64_t time_us;
};

struct test_history {
    struct call *calls;
    uint32_t calls_count, calls_capacity;
    struct call_event *events;
    size_t events_count, events_capacity;
    struct excluded *excluded;
    struct excluded_range *ranges;
    size_t ranges_count;
};

struct test_history *test_history_new(void)
{
    return NEW(struct test_history);
}

void test_history_free(struct test_history *h)
{
    if (h == NULL) {
        return;
    }
    for (uint32_t i = 0; i < h->calls_count; i++) {
        slice_close(&h->calls[i].key);
        slice_close(&h->calls[i].value);
        slice_close(&h->calls[i].result);
    }
    struct excluded *next, *e = h->excluded;
    HASH_CLEAR(hh, h->excluded); /* frees only the table; the items remain linked */
    for (; e != NULL; e = next) {
        next = e->hh.next;
        free(e);
    }
    for (size_t i = 0; i < h->ranges_count; i++) {
        slice_close(&h->ranges[i].from);
        slice_close(&h->ranges[i].to);
    }
    free(h->ranges);
    free(h->calls);
    free(h->events);
    free(h);
}

static void add_event(struct test_history *h, struct call_event event)
{
    ARRAY_MAKE_ROOM(h->events, h->events_count, h->events_capacity, 256);
    h->events[h->events_count++] = event;
}

static void exclude_key(struct test_history *h, struct bytes key)
{
    struct excluded *e;
    HASH_FIND(hh, h->excluded, key.data, key.size, e);
    if (e == NULL) {
        e = alloc_zeroed(1, sizeof *e + key.size);
        e->size = key.size;
        memcpy(e->key, key.data, key.size);
        HASH_ADD_KEYPTR(hh, h->excluded, e->key, e->size, e);
    }
}

/* ---- reading calls --------------------------------------------------------------------------- */

/* Formats a value for reports. Strings are quoted, integers are written in decimal, and other types
 * keep their encoding. Distinct values remain distinct. */
static struct slice format_value(struct bytes raw)
{
    struct reader r = reader_of(raw);
    struct buffer text = {0};
    enum wire_type type = reader_peek(&r);
    if (type == WIRE_STR || type == WIRE_BIN) {
        buffer_add_u8(&text, '"');
        buffer_add_bytes(&text, read_str_or_bin(&r, raw.size));
        buffer_add_u8(&text, '"');
    } else if (type == WIRE_UINT) {
        buffer_add_format(&text, "%llu", (unsigned long long)read_u64(&r));
    } else {
        buffer_add_bytes(&text, raw);
    }
    struct slice copy = slice_copy(buffer_bytes(&text));
    buffer_close(&text);
    return copy;
}

static bool has_field(struct bytes map, const char *name)
{
    return view_get(map, name).size > 0;
}

static struct slice copy_text_field(struct bytes map, const char *name)
{
    struct bytes raw = view_get(map, name);
    struct reader r = reader_of(raw);
    return slice_copy(raw.size > 0 ? read_str_or_bin(&r, raw.size) : raw);
}

/* Excludes the keys selected by {prefix =} or {from =, to =}. */
static void exclude_range(struct test_history *h, struct bytes args)
{
    bool is_prefix = has_field(args, "prefix");
    h->ranges = alloc_resize(h->ranges, h->ranges_count + 1, sizeof *h->ranges);
    h->ranges[h->ranges_count++] =
        (struct excluded_range){.from = copy_text_field(args, is_prefix ? "prefix" : "from"),
                                .to = copy_text_field(args, "to"),
                                .is_prefix = is_prefix};
}

static void exclude_operations(struct test_history *h, struct bytes ops);

/* Excludes all keys that a command or transaction operation may modify. The fields of the arguments
 * tell which keys those are: a single key, the keys of a transaction's operations, or a range.
 * An operation with none of these fields, such as abort, modifies nothing. */
static void exclude_affected_keys(struct test_history *h, struct bytes args)
{
    struct reader op = reader_of(view_get(args, "op"));
    const struct bytes op_name = read_str_or_bin(&op, NAME_MAX_BYTES);
    if (bytes_is(op_name, "get") || bytes_is(op_name, "list")) {
        return;
    }
    struct bytes key = view_get(args, "key");
    if (key.size > 0) {
        struct slice name = format_value(key);
        exclude_key(h, slice_bytes(name));
        slice_close(&name);
    } else if (has_field(args, "ops") || has_field(args, "compare")) {
        exclude_operations(h, view_get(args, "ops"));
        exclude_operations(h, view_get(args, "otherwise"));
    } else if (has_field(args, "prefix") || has_field(args, "from") || has_field(args, "to")) {
        exclude_range(h, args);
    }
}

static void exclude_operations(struct test_history *h, struct bytes ops)
{
    struct reader r = reader_of(ops);
    uint32_t count = reader_peek(&r) == WIRE_ARRAY ? read_array(&r) : 0;
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        exclude_affected_keys(h, read_raw(&r));
    }
}

/* An RPC call to the kv state machine. */
struct kv_request {
    const char *method;
    struct bytes name, args, options; /* name is that of the command or query */
};

/* Parses [machine, name, args, options]. Returns false unless the machine is kv. */
static bool parse_kv_request(const char *method, struct bytes params, struct kv_request *out)
{
    struct reader r = reader_of(params);
    read_array(&r);
    struct bytes machine = read_str_or_bin(&r, NAME_MAX_BYTES);
    out->method = method;
    out->name = read_str_or_bin(&r, NAME_MAX_BYTES);
    out->args = read_raw(&r);
    out->options = read_raw(&r);
    return r.err == ERR_OK && bytes_is(machine, "kv");
}

static bool is_command(const struct kv_request *request, const char *name)
{
    return strcmp(request->method, "propose") == 0 && bytes_is(request->name, name);
}

static bool is_linearizable_get(const struct kv_request *request)
{
    struct reader level = reader_of(view_get(request->options, "read"));
    bool is_local = bytes_is(read_str_or_bin(&level, NAME_MAX_BYTES), "local");
    return strcmp(request->method, "query") == 0 && bytes_is(request->name, "get") && !is_local;
}

uint32_t test_history_begin(struct test_history *h, const char *method, struct bytes params,
                            uint64_t now_us)
{
    struct kv_request request;
    if (!parse_kv_request(method, params, &request)) {
        return TEST_HISTORY_NONE;
    }
    if (is_command(&request, "txn") || is_command(&request, "create") ||
        is_command(&request, "add") || is_command(&request, "delete_range")) {
        exclude_affected_keys(h, request.args);
        return TEST_HISTORY_NONE;
    }
    struct call call = {.outcome = HISTORY_UNKNOWN};
    if (is_command(&request, "set") || is_command(&request, "delete")) {
        call.function = HISTORY_WRITE;
        call.has_value = is_command(&request, "set");
        call.value = format_value(view_get(request.args, "value"));
    } else if (is_linearizable_get(&request)) {
        call.function = HISTORY_READ;
    } else {
        return TEST_HISTORY_NONE;
    }
    call.key = format_value(view_get(request.args, "key"));
    /* An expiration deletes the key without a call that the history could record. */
    if (!view_is_nil(view_get(request.args, "lease")) ||
        !view_is_nil(view_get(request.args, "ttl_ms"))) {
        exclude_key(h, slice_bytes(call.key));
    }
    ARRAY_MAKE_ROOM(h->calls, h->calls_count, h->calls_capacity, 128);
    h->calls[h->calls_count] = call;
    add_event(h, (struct call_event){.call = h->calls_count, .time_us = now_us});
    return h->calls_count++;
}

/* Classifies a reply as success, definite failure or unknown outcome. */
static enum history_outcome classify_outcome(enum err err)
{
    switch (err) {
    case ERR_OK:
        return HISTORY_OK;
    case ERR_NOT_LEADER:
    case ERR_CONFLICT:
    case ERR_FENCED:
    case ERR_NOT_FOUND:
    case ERR_REJECTED:
    case ERR_MACHINE_ERROR:
    case ERR_BUSY:
    case ERR_TOO_LARGE:
    case ERR_NO_SPACE:
    case ERR_QUOTA_EXCEEDED:
    case ERR_INVALID:
        return HISTORY_FAILED;
    default:
        return HISTORY_UNKNOWN;
    }
}

void test_history_end(struct test_history *h, uint32_t number, const struct node_reply *reply,
                      uint64_t now_us)
{
    if (number == TEST_HISTORY_NONE) {
        return;
    }
    ASSERT(number < h->calls_count);
    struct call *call = &h->calls[number];
    call->outcome = classify_outcome(reply->err);
    if (call->function == HISTORY_READ) {
        struct bytes value = view_get(reply->result, "value");
        call->has_result = !view_is_nil(value);
        call->result = format_value(value);
    }
    add_event(h, (struct call_event){.call = number, .is_end = true, .time_us = now_us});
}

/* ---- the check ------------------------------------------------------------------------------- */

static bool range_contains(const struct excluded_range *range, struct bytes key)
{
    struct bytes from = slice_bytes(range->from), to = slice_bytes(range->to);
    if (range->is_prefix) {
        return key.size >= from.size && bytes_equal(bytes_of(key.data, from.size), from);
    }
    return bytes_compare(key, from) >= 0 && (to.size == 0 || bytes_compare(key, to) < 0);
}

static bool is_excluded(const struct test_history *h, const struct call *call)
{
    const struct excluded *e;
    HASH_FIND(hh, h->excluded, call->key.data, call->key.size, e);
    if (e != NULL) {
        return true;
    }
    /* Ranges apply to the key without the quotes that format_value() has added. */
    if (call->key.size < 2) {
        return false;
    }
    struct bytes key = bytes_of(call->key.data + 1, call->key.size - 2);
    for (size_t i = 0; i < h->ranges_count; i++) {
        if (range_contains(&h->ranges[i], key)) {
            return true;
        }
    }
    return false;
}

static struct bytes optional_bytes(struct slice value, bool has_value)
{
    return has_value ? slice_bytes(value) : (struct bytes){0};
}

/* Passes an event to the checker's history, unless its key is excluded. numbers maps each call to
 * its number in that history. Calls can overlap, so each counts as a separate client. */
static enum err replay_event(struct history *history, const struct test_history *h,
                             const struct call_event *event, uint32_t *numbers)
{
    const struct call *call = &h->calls[event->call];
    if (is_excluded(h, call)) {
        return ERR_OK;
    }
    if (event->is_end) {
        return history_return(history, numbers[event->call], call->outcome,
                              optional_bytes(call->result, call->has_result), event->time_us);
    }
    return history_invoke(
        history,
        &(struct history_call){.client = event->call,
                               .function = call->function,
                               .key = slice_bytes(call->key),
                               .value = optional_bytes(call->value, call->has_value),
                               .position = event->time_us},
        &numbers[event->call]);
}

static bool run_checker(const struct history *history, struct buffer *explanation)
{
    struct lin_verdict verdict;
    enum err err = linearizable_check(history, &lin_kv, NULL, &verdict);
    bool legal = err == ERR_OK && verdict.result == LIN_LEGAL;
    if (!legal) {
        buffer_add_format(explanation,
                          "kv client history is %s:\n"
                          "%s",
                          verdict.result == LIN_ILLEGAL ? "not linearizable"
                                                        : "too complex to check",
                          buffer_text(&verdict.explanation));
    }
    lin_verdict_close(&verdict);
    return legal;
}

bool test_history_check(const struct test_history *h, struct buffer *explanation)
{
    if (h->calls_count == 0) {
        return true;
    }
    struct history *history = history_new("µs");
    uint32_t *numbers = alloc_zeroed(h->calls_count, sizeof *numbers);
    enum err err = ERR_OK;
    for (size_t i = 0; i < h->events_count && err == ERR_OK; i++) {
        err = replay_event(history, h, &h->events[i], numbers);
    }
    bool legal = false;
    if (err == ERR_OK) {
        legal = run_checker(history, explanation);
    } else {
        buffer_add_format(explanation, "cannot check the kv history: %s", err_message(err));
    }
    free(numbers);
    history_free(history);
    return legal;
}
