#include "script/debug/action.h"

#include "script/core/secrets.h"
#include "wire/reader.h"
#include "wire/view.h"

const char *script_action_kind_name(enum script_action_kind kind)
{
    static const char *const names[] = {
        [ACTION_HTTP] = "http",       [ACTION_PROGRAM] = "program", [ACTION_READ] = "read",
        [ACTION_WRITE] = "write",     [ACTION_MESSAGE] = "message", [ACTION_ACQUIRE] = "acquire",
        [ACTION_RELEASE] = "release", [ACTION_SOCKET] = "socket",   [ACTION_FILE] = "file",
        [ACTION_HOLD] = "hold",       [ACTION_HOOK] = "hook",       [ACTION_ERROR] = "error",
    };
    return names[kind];
}

const char *action_file_call(enum files_operation operation)
{
    static const char *const names[] = {
        [FILES_READ] = "fs.read",       [FILES_WRITE] = "fs.write",
        [FILES_STAT] = "fs.stat",       [FILES_LIST] = "fs.list",
        [FILES_REMOVE] = "fs.remove",   [FILES_APPEND] = "fs.append",
        [FILES_DISCARD] = "fs.discard", [FILES_APPEND_UNSYNCED] = "fs.append"};
    return names[operation];
}

bool action_is_background(const struct action *a)
{
    return a->is_blocking || strcmp(a->call, "lease_keep") == 0;
}

void action_add_call(struct action *a, struct bytes text)
{
    secrets_append_line(text, a->secrets, a->call, sizeof a->call);
}

void action_add_subject(struct action *a, struct bytes text)
{
    if (a->subject[0] != 0 && text.size > 0) {
        secrets_append_line(bytes_of_string(" "), NULL, a->subject, sizeof a->subject);
    }
    secrets_append_line(text, a->secrets, a->subject, sizeof a->subject);
}

/* Returns the contents of a string, or no bytes for another value. */
static struct bytes text_of(struct bytes value)
{
    struct reader r = reader_of(value);
    struct bytes text = read_str_or_bin(&r, SIZE_MAX);
    return r.err == ERR_OK ? text : (struct bytes){0};
}

static bool is_subject_full(const struct action *a)
{
    return strlen(a->subject) >= sizeof a->subject - 1;
}

/* Adds the key of each operation of a transaction to the subject. */
static void add_keys(struct action *a, struct bytes operations)
{
    struct reader r = reader_of(operations);
    for (uint32_t left = read_array(&r); left > 0 && !is_subject_full(a); left--) {
        action_add_subject(a, text_of(view_get(read_raw(&r), "key")));
    }
}

/* Returns true for an argument that names what is read or written. "from" and "to" are known to be
 * keys only in the kv state machine. */
static bool is_subject_argument(struct bytes name, bool is_kv)
{
    return bytes_is(name, "key") || bytes_is(name, "prefix") || bytes_is(name, "name") ||
           (is_kv && (bytes_is(name, "from") || bytes_is(name, "to")));
}

/* Reads the arguments and options of a command or query. a->call must already be set. */
static void describe_params(struct reader *r, struct action *a, struct action_params *out)
{
    out->args = read_raw(r);
    out->options = read_raw(r);
    const bool is_kv = strchr(a->call, '.') == NULL; /* Other calls are "MACHINE.NAME". */
    struct reader args = reader_of(out->args);
    for (uint32_t left = read_map(&args); left > 0 && args.err == ERR_OK; left--) {
        struct bytes name = read_str_or_bin(&args, SIZE_MAX), value = read_raw(&args);
        if (is_subject_argument(name, is_kv)) {
            action_add_subject(a, text_of(value));
        } else if (bytes_is(name, "ops") || bytes_is(name, "otherwise")) {
            add_keys(a, value);
        }
    }
    a->is_blocking = !view_is_nil(view_get(out->options, "changed_from"));
}

bool action_describe_request(const struct script_request *request, struct action *a,
                             struct action_params *out)
{
    struct bytes method = bytes_of_string(request->method);
    struct reader r = reader_of(slice_bytes(request->params));
    read_array(&r);
    *out = (struct action_params){0};
    if (bytes_is(method, "propose") || bytes_is(method, "propose_remotely") ||
        bytes_is(method, "query")) {
        a->kind = bytes_is(method, "query") ? ACTION_READ : ACTION_WRITE;
        struct bytes machine = text_of(read_raw(&r));
        if (!bytes_is(machine, "kv")) {
            action_add_call(a, machine);
            action_add_call(a, bytes_of_string("."));
        }
        action_add_call(a, text_of(read_raw(&r)));
        describe_params(&r, a, out);
    } else if (bytes_is(method, "renew_leases")) {
        a->kind = ACTION_WRITE;
        action_add_call(a, bytes_of_string("lease_keep"));
    } else if (bytes_is(method, "range")) {
        a->kind = ACTION_READ;
        action_add_call(a, bytes_of_string("list"));
        describe_params(&r, a, out);
    } else if (bytes_is(method, "cluster_call")) {
        a->kind = ACTION_MESSAGE;
        action_add_call(a, bytes_of_string("call"));
        read_skip(&r); /* member ID */
        action_add_subject(a, text_of(read_raw(&r)));
    } else {
        return false;
    }
    return true;
}
