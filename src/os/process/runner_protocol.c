#include "os/process/runner_protocol.h"

#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    VERSION = 2,
    REQUEST_FIELDS = 11,
    EVENT_FIELDS = 7,
    ERRNO_MAX = 4095,
    STATUS_MAX = 0xffff,
    CHECK_MIN_US = 1000,
    CHECK_MAX_US = 100000,
};

void runner_greeting_encode(int errnum, struct buffer *out)
{
    write_array(out, 2);
    write_u64(out, VERSION);
    write_u64(out, (uint64_t)errnum);
}

int runner_greeting_decode(struct bytes in)
{
    struct reader r = reader_of(in);
    read_array_of(&r, 2);
    uint64_t version = read_u64(&r);
    int errnum = (int)read_u32_max(&r, ERRNO_MAX);
    return reader_end(&r) == ERR_OK && version == VERSION ? errnum : EPROTO;
}

/* ---- requests -------------------------------------------------------------------------------- */

/* The nice value is sent as the first variable of the environment. A runner that has not been
 * restarted since an upgrade would reject an additional field. */
static const char nice_prefix[] = "MOONKEEPER_NICE=";

/* Writes one array that consists of `first`, unless it is NULL, and the elements of the list. */
static void write_list(struct buffer *out, const char *first, const char *const *list)
{
    uint32_t count = 0;
    while (list[count] != NULL) {
        count++;
    }
    write_array(out, first != NULL ? count + 1 : count);
    if (first != NULL) {
        write_text(out, first);
    }
    for (uint32_t i = 0; i < count; i++) {
        write_text(out, list[i]);
    }
}

void runner_request_encode(const struct supervisor_spec *spec, struct buffer *out)
{
    char nice_variable[32];
    snprintf(nice_variable, sizeof nice_variable, "%s%d", nice_prefix, spec->nice);
    write_array(out, REQUEST_FIELDS);
    write_list(out, NULL, spec->argv);
    write_list(out, spec->nice != 0 ? nice_variable : NULL, spec->environment);
    if (spec->cwd != NULL) {
        write_text(out, spec->cwd);
    } else {
        write_nil(out);
    }
    write_u64(out, spec->deadline_us);
    write_u64(out, spec->stop_us);
    write_u64(out, (uint64_t)spec->stop_signal);
    write_bool(out, spec->signals_main_only);
    write_u64(out, spec->deferral.timeout_us);
    write_u64(out, spec->deferral.position);
    write_bool(out, spec->deferral.outlasts_lease);
    write_array(out, spec->deferral.scopes.count);
    for (uint32_t i = 0; i < spec->deferral.scopes.count; i++) {
        write_u64(out, spec->deferral.scopes.ids[i]);
    }
}

/* The unused part of a request's storage, which is zeroed, so a terminator only has to be skipped.
 * A string or list occupies at least one byte more in the input than its contents, which leaves
 * room for that terminator. */
struct storage {
    const char **lists;
    char *texts;
};

static const char *read_string(struct reader *r, struct storage *storage)
{
    struct bytes text = read_str(r, RUNNER_REQUEST_BYTES_MAX);
    if (r->err != ERR_OK || text.size == 0) {
        return "";
    }
    if (memchr(text.data, 0, text.size) != NULL) {
        reader_fail(r, ERR_INVALID);
    }
    char *copy = memcpy(storage->texts, text.data, text.size);
    storage->texts += text.size + 1;
    return copy;
}

static const char *const *read_list(struct reader *r, struct storage *storage)
{
    const char **list = storage->lists;
    for (uint32_t left = read_array(r); left > 0 && r->err == ERR_OK; left--) {
        *storage->lists++ = read_string(r, storage);
    }
    storage->lists++; /* the terminating NULL */
    return list;
}

/* Moves the nice value from the environment to spec->nice; see nice_prefix. */
static void extract_nice(struct supervisor_spec *spec)
{
    const char *first = spec->environment[0];
    if (first == NULL || strncmp(first, nice_prefix, strlen(nice_prefix)) != 0) {
        return;
    }
    long value = strtol(first + strlen(nice_prefix), NULL, 10);
    if (value >= 1 && value <= PROCESS_NICE_MAX) {
        spec->nice = (int)value;
        spec->environment++;
    }
}

static uint64_t read_u64_max(struct reader *r, uint64_t max)
{
    uint64_t value = read_u64(r);
    if (value > max) {
        reader_fail(r, ERR_INVALID);
    }
    return value;
}

static void read_deferral(struct reader *r, struct supervisor_deferral *out)
{
    out->timeout_us = read_u64_max(r, RUNNER_TIME_MAX_US);
    out->position = read_u32_max(r, PROCESS_CLEANUPS_MAX - 1);
    out->outlasts_lease = read_bool(r);
    uint32_t count = read_array(r);
    if (count > PROCESS_SCOPES_MAX || (count == 0 && out->timeout_us != 0)) {
        reader_fail(r, ERR_INVALID);
        return;
    }
    for (; out->scopes.count < count; out->scopes.count++) {
        /* scopes.c multiplies an ID by the size of a scope, and the result must fit in an off_t. */
        out->scopes.ids[out->scopes.count] = read_u64_max(r, INT64_MAX / 128);
    }
}

static bool is_valid(const struct supervisor_spec *spec)
{
    for (size_t i = 0; spec->environment[i] != NULL; i++) {
        if (strchr(spec->environment[i], '=') == NULL) {
            return false;
        }
    }
    /* Only an ordinary program may have an unlimited deadline; see RUNNER_TIME_MAX_US. */
    const bool is_deadline_valid =
        spec->deferral.timeout_us == 0 || spec->deadline_us <= RUNNER_TIME_MAX_US;
    return spec->argv[0] != NULL && is_deadline_valid;
}

enum err runner_request_decode(struct bytes in, struct runner_request *out)
{
    *out = (struct runner_request){.spec = {.detached = true, .lock_fd = -1}};
    if (in.size > RUNNER_REQUEST_BYTES_MAX) {
        return ERR_TOO_LARGE;
    }
    /* The input cannot have more elements or characters than bytes. The additional room is for the
     * terminators, which even the empty lists of a truncated request have. */
    out->lists = alloc_zeroed(in.size + 3, sizeof *out->lists);
    out->texts = alloc_zeroed(in.size + 1, 1);
    struct storage storage = {.lists = out->lists, .texts = out->texts};
    struct supervisor_spec *spec = &out->spec;
    struct reader r = reader_of(in);
    read_array_of(&r, REQUEST_FIELDS);
    spec->argv = read_list(&r, &storage);
    spec->environment = read_list(&r, &storage);
    extract_nice(spec);
    if (reader_peek(&r) == WIRE_NIL) {
        read_nil(&r);
    } else {
        spec->cwd = read_string(&r, &storage);
    }
    spec->deadline_us = read_u64(&r);
    spec->stop_us = read_u64_max(&r, RUNNER_TIME_MAX_US);
    spec->stop_signal = (int)read_u32_max(&r, NSIG - 1);
    spec->signals_main_only = read_bool(&r);
    read_deferral(&r, &spec->deferral);
    enum err e = reader_end(&r);
    return e == ERR_OK && !is_valid(spec) ? ERR_INVALID : e;
}

void runner_request_close(struct runner_request *request)
{
    free(request->lists);
    free(request->texts);
    *request = (struct runner_request){0};
}

/* ---- controls and events --------------------------------------------------------------------- */

void runner_control_encode(struct runner_control control, struct buffer *out)
{
    write_array(out, 2);
    write_u64(out, control.deadline_us);
    write_u64(out, (uint64_t)control.signal);
}

enum err runner_control_decode(struct bytes in, struct runner_control *out)
{
    struct reader r = reader_of(in);
    read_array_of(&r, 2);
    out->deadline_us = read_u64(&r);
    out->signal = (int)read_u32_max(&r, NSIG - 1);
    return reader_end(&r);
}

void runner_event_encode(const struct supervisor_event *event, struct buffer *out)
{
    write_array(out, EVENT_FIELDS);
    write_u64(out, event->kind);
    write_u64(out, (uint64_t)event->pid);
    write_u64(out, (uint64_t)event->errnum);
    write_bool(out, event->cwd);
    write_u64(out, (uint64_t)event->status);
    write_bool(out, event->expired);
    write_text(out, event->name);
}

enum err runner_event_decode(struct bytes in, struct supervisor_event *out)
{
    struct reader r = reader_of(in);
    *out = (struct supervisor_event){0};
    read_array_of(&r, EVENT_FIELDS);
    out->kind = (enum supervisor_event_kind)read_u32_max(&r, SUPERVISOR_EXITED);
    out->pid = (pid_t)read_u32_max(&r, INT32_MAX);
    out->errnum = (int)read_u32_max(&r, ERRNO_MAX);
    out->cwd = read_bool(&r);
    out->status = (int)read_u32_max(&r, STATUS_MAX);
    out->expired = read_bool(&r);
    read_text(&r, out->name, sizeof out->name);
    return reader_end(&r);
}

uint64_t runner_next_check_us(uint64_t now_us, uint64_t deadline_us)
{
    if (deadline_us <= now_us) {
        return now_us + CHECK_MAX_US;
    }
    return now_us + max_u64(CHECK_MIN_US, min_u64((deadline_us - now_us) / 2, CHECK_MAX_US));
}
