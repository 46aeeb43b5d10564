#include "node/api/audit.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "auth/actions.h"
#include "base/alloc.h"
#include "base/min.h"
#include "node/api/methods.h"
#include "node/node_internal.h"
#include "wire/map.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { TEXT_BYTES = ADMIN_ACTION_SUBJECT_BYTES_MAX + 1 };
enum { DENIALS_MAX = 20 }; /* lines per user in LOG_LIMIT_US */

/* Positions of parameters, as declared in methods.c. */
enum {
    APP_PARAM_MEMBER,
    APP_PARAM_APP,
    APP_PARAM_OPERAND /* a command, source code or an index */
};
enum { DOWNLOAD_PARAM_OFFSET = 3 };

enum record_kind {
    RECORD_ACTION,   /* may have an effect; recorded unless it is known to have failed */
    RECORD_APP_READ, /* METHOD_READS_APP; recorded only if it is denied */
    RECORD_JOIN,     /* members_join; recorded only if its invitation is refused */
    RECORD_DOWNLOAD, /* METHOD_DOWNLOADS; recorded once for all chunks of a backup */
};

/* The audit trail's information about a request. */
struct record {
    struct node *n;
    enum record_kind kind;
    struct audit_reply reply; /* the caller's own reply function */
    char user[TEXT_BYTES], method[TEXT_BYTES], subject[TEXT_BYTES];
    char state[TEXT_BYTES], action[TEXT_BYTES]; /* see struct admin_action */
    char address[TEXT_BYTES];
    const char *detail_name; /* NULL, or the log field for `detail` */
    struct buffer detail;
    bool is_owner;
    bool is_logged;         /* write_log_line() has been called */
    bool is_control_record; /* Every node adds the record to the history, so no event is needed. */
    bool is_first_chunk;    /* the request starts a download */
};

/* ---- records --------------------------------------------------------------------------------- */

/* Replaces control characters, so that a key cannot imitate or hide a line of output. */
static void copy_printable(struct bytes text, char out[TEXT_BYTES])
{
    size_t size = min_u64(text.size, TEXT_BYTES - 1);
    for (size_t i = 0; i < size; i++) {
        out[i] = (char)(text.data[i] < ' ' ? '?' : text.data[i]);
    }
    out[size] = 0;
}

static struct record make_record(struct node *n, const struct user *user, const char *method)
{
    struct record r = {.n = n, .kind = RECORD_ACTION, .is_owner = user->is_owner};
    copy_printable(admin_action_user_name(user), r.user);
    copy_printable(bytes_of_string(method), r.method);
    copy_printable(user->address, r.address);
    return r;
}

static const char *get_actor(const struct record *r)
{
    return r->is_owner ? "(host)" : r->user;
}

static void write_log_line(struct record *r)
{
    bool names_member = strncmp(r->method, "members_", strlen("members_")) == 0;
    enum { FIELDS_MAX = 7 };
    struct log_field fields[FIELDS_MAX];
    size_t count = 0;
    fields[count++] = log_text("method", r->method);
    fields[count++] = log_text(names_member ? "member" : "subject", r->subject);
    fields[count++] = log_text("by", get_actor(r));
    fields[count++] = log_text("client", r->address);
    if (r->is_control_record || r->action[0] != 0) {
        fields[count++] = log_text("state", r->state);
        fields[count++] = log_text("action", r->action);
    }
    if (r->detail_name != NULL) {
        fields[count++] = log_raw(r->detail_name, buffer_bytes(&r->detail));
    }
    log_write_audit(r->n->ports.log, LOG_LEVEL_INFO, "administrative request", fields, count);
    r->is_logged = true;
}

static struct user_audit *find_user_audit(const struct record *r)
{
    return users_find_audit(r->n, bytes_of_string(r->user));
}

/* Each user has its own limit, so that one user's flood cannot hide the attempts of another. */
static void log_denial(const struct record *r, const char *reason)
{
    struct log_limit *limit = &find_user_audit(r)->denials;
    if (!log_limit_allows_burst(limit, node_now(r->n), DENIALS_MAX)) {
        return;
    }
    const struct log_field fields[] = {log_text("method", r->method), log_text("by", get_actor(r)),
                                       log_text("client", r->address),
                                       log_text("reason", reason != NULL ? reason : ""),
                                       log_u64("suppressed", limit->last_suppressed)};
    log_write_audit(r->n->ports.log, LOG_LEVEL_INFO, "request denied", fields,
                    sizeof fields / sizeof *fields);
}

void node_record_refused_credential(struct node *n, const char *client, const char *reason)
{
    struct log_limit *limit = &n->users.refused_credentials;
    if (!log_limit_allows_burst(limit, node_now(n), DENIALS_MAX)) {
        return;
    }
    const struct log_field fields[] = {log_text("client", client), log_text("err", reason),
                                       log_u64("suppressed", limit->last_suppressed)};
    log_write_audit(n->ports.log, LOG_LEVEL_WARN, "authentication failed", fields,
                    sizeof fields / sizeof *fields);
}

/* Adds a request to the event history, by way of lua/moonkeeper/apps/history/recorder.lua.
 * is_certain is false if the outcome of the request is unknown. */
static void emit_event(const struct record *r, bool is_certain)
{
    struct buffer fields = {0};
    struct open_map map = map_begin(&fields);
    write_text_field(&fields, "user", r->user);
    write_text_field(&fields, "method", r->method);
    write_text_field(&fields, "subject", r->subject);
    write_text_field(&fields, "action", r->action);
    write_bool_field(&fields, "is_certain", is_certain);
    map_end(map);
    hook_events_post(r->n, "moonkeeper.audit", buffer_bytes(&fields));
    buffer_close(&fields);
}

/* Returns the log index of the backup that a chunk belongs to. The result is [index, term, end,
 * bytes]. */
static uint64_t get_backup_index(const struct node_reply *reply)
{
    return view_as_u64(view_at(reply->result, 0));
}

static bool needs_record(const struct record *r, const struct node_reply *reply)
{
    if (r->kind == RECORD_APP_READ || r->kind == RECORD_JOIN) {
        return false;
    }
    /* A client must not be able to avoid the record by skipping the first chunk, so any chunk of
     * another backup than the user's previous one counts as well. */
    if (r->kind == RECORD_DOWNLOAD) {
        return reply->err == ERR_OK &&
               (r->is_first_chunk || get_backup_index(reply) != find_user_audit(r)->backup_index);
    }
    /* A client must not be able to avoid the record by choosing a short timeout. */
    return reply->err == ERR_OK || reply->err == ERR_OUTCOME_UNKNOWN || reply->err == ERR_TIMEOUT;
}

/* Adds the details from the reply, and writes the log line and the event if they are needed. */
static void complete_record(struct record *r, const struct node_reply *reply)
{
    if (r->kind == RECORD_DOWNLOAD) {
        find_user_audit(r)->backup_index = get_backup_index(reply);
    }
    if (r->subject[0] == 0) { /* The name of a state machine is known only after `load`. */
        view_text(reply->result, "name", r->subject, sizeof r->subject);
    }
    if (!r->is_logged) {
        write_log_line(r);
    }
    if (!r->is_control_record) {
        emit_event(r, reply->err == ERR_OK);
    }
}

static void on_reply(void *ctx, const struct node_reply *reply)
{
    struct record *r = ctx;
    if (reply->err == ERR_DENIED && r->kind == RECORD_JOIN) {
        node_record_refused_credential(r->n, r->address, reply->message);
    } else if (reply->err == ERR_DENIED) {
        log_denial(r, reply->message);
    } else if (needs_record(r, reply)) {
        complete_record(r, reply);
    }
    r->reply.fn(r->reply.ctx, reply);
    buffer_close(&r->detail);
    free(r);
}

/* Returns a reply function that completes the record and then replies to the caller. Takes
 * ownership of record->detail.
 *
 * An administrator's action is logged at once, because it may stop the node. Another user's action
 * is logged after the reply, so that the user cannot fill the log with requests that fail. */
static struct audit_reply await_reply(const struct call *c, const struct record *record)
{
    struct record *r = NEW(struct record);
    *r = *record;
    r->reply = (struct audit_reply){c->caller->reply, c->caller->ctx};
    if (r->kind == RECORD_ACTION &&
        user_has_permission(c->caller->user, "admin", (struct bytes){0})) {
        write_log_line(r);
    }
    return (struct audit_reply){on_reply, r};
}

void node_record_admin_request(struct node *n, const char *method, const struct user *user)
{
    struct record r = make_record(n, user, method);
    write_log_line(&r);
    emit_event(&r, true);
}

void node_record_denial(struct node *n, const char *method, const struct user *user,
                        const char *reason)
{
    const struct record r = make_record(n, user, method);
    log_denial(&r, reason);
}

/* ---- methods --------------------------------------------------------------------------------- */

static bool is_join(const struct call *c)
{
    return strcmp(c->method->name, "members_join") == 0;
}

static bool is_privileged(const char *permission)
{
    return strcmp(permission, "admin") == 0 || strcmp(permission, "lead") == 0 ||
           strcmp(permission, "backup") == 0;
}

bool audit_covers_method(const struct call *c)
{
    const struct node_method *method = c->method;
    if (c->caller->user == NULL) {
        return false;
    }
    if (is_join(c)) {
        return true;
    }
    if (method->permission == NULL || (method->flags & METHOD_POLLED) != 0) {
        return false;
    }
    return is_privileged(method->permission) ||
           (method->flags & (METHOD_ACTS_ON_APP | METHOD_READS_APP)) != 0;
}

static struct bytes get_text_param(const struct call *c, uint32_t position)
{
    struct reader r = reader_of(view_at(c->params, position));
    return read_str_or_bin(&r, SIZE_MAX);
}

/* Source code can contain secrets, so it is logged but not added to the event history. */
static void log_console_input(const struct call *c, const struct record *r)
{
    const struct log_field fields[] = {log_text("subject", r->subject),
                                       log_text("by", get_actor(r)), log_text("client", r->address),
                                       log_raw("source", get_text_param(c, APP_PARAM_OPERAND))};
    log_write_audit(c->n->ports.log, LOG_LEVEL_INFO, "console input", fields,
                    sizeof fields / sizeof *fields);
}

/* Sets the subject to "APP [COMMAND | INDEX] on MEMBER". */
static void describe_app_request(const struct call *c, struct record *r)
{
    char member[TEXT_BYTES], app[TEXT_BYTES], command[TEXT_BYTES] = "";
    copy_printable(get_text_param(c, APP_PARAM_MEMBER), member);
    copy_printable(get_text_param(c, APP_PARAM_APP), app);
    if (strcmp(r->method, "app_call") == 0) {
        copy_printable(get_text_param(c, APP_PARAM_OPERAND), command);
    } else if (strcmp(r->method, "hook_skip") == 0) {
        snprintf(command, sizeof command, "%" PRIu64,
                 view_as_u64(view_at(c->params, APP_PARAM_OPERAND)));
    }
    snprintf(r->subject, sizeof r->subject, "%.64s%s%.64s on %.64s", app,
             command[0] != 0 ? " " : "", command, member[0] != 0 ? member : "the leader");
}

static void describe_download(const struct call *c, struct record *r)
{
    r->is_first_chunk = view_as_u64(view_at(c->params, DOWNLOAD_PARAM_OFFSET)) == 0;
    snprintf(r->subject, sizeof r->subject, "backup");
    snprintf(r->action, sizeof r->action, "requested a backup");
}

/* Sets the subject to the first parameter, which is an index or the name of a member or an
 * invitation. The first parameter of `load` is source code, so complete_record() supplies its
 * subject. */
static void describe_by_first_param(const struct call *c, struct record *r)
{
    const struct bytes first = view_at(c->params, 0);
    char text[TEXT_BYTES];
    if (view_as_u64(first) != 0) {
        snprintf(r->subject, sizeof r->subject, "%" PRIu64, view_as_u64(first));
    } else if (strcmp(r->method, "load") != 0) {
        copy_printable(bytes_of_string(view_as_text(first, text, sizeof text)), r->subject);
    }
}

static enum record_kind classify_method(const struct call *c)
{
    if ((c->method->flags & METHOD_READS_APP) != 0) {
        return RECORD_APP_READ;
    }
    if ((c->method->flags & METHOD_DOWNLOADS) != 0) {
        return RECORD_DOWNLOAD;
    }
    return is_join(c) ? RECORD_JOIN : RECORD_ACTION;
}

struct audit_reply audit_method(const struct call *c)
{
    struct record r = make_record(c->n, c->caller->user, c->method->name);
    r.kind = classify_method(c);
    if ((c->method->flags & METHOD_ACTS_ON_APP) != 0) {
        describe_app_request(c, &r);
        if (strcmp(r.method, "app_console") == 0) {
            log_console_input(c, &r);
        }
    } else if (r.kind == RECORD_DOWNLOAD) {
        describe_download(c, &r);
    } else if (strcmp(r.method, "snapshot") == 0) {
        copy_printable(bytes_of_string(c->n->name), r.subject);
    } else {
        describe_by_first_param(c, &r);
    }
    return await_reply(c, &r);
}

/* ---- commands -------------------------------------------------------------------------------- */

/* An ordinary command that has been proposed. There can be many, so this is smaller than a record. */
struct ordinary_command {
    struct node *n;
    struct audit_reply reply;
    struct slice user, address;
};

static void on_ordinary_reply(void *ctx, const struct node_reply *reply)
{
    struct ordinary_command *command = ctx;
    if (reply->err == ERR_DENIED) {
        const struct user user = {.name = slice_bytes(command->user),
                                  .address = slice_bytes(command->address)};
        node_record_denial(command->n, "propose", &user, reply->message);
    }
    command->reply.fn(command->reply.ctx, reply);
    slice_close(&command->user);
    slice_close(&command->address);
    free(command);
}

/* Wraps *reply so that a denial is recorded. The command of a named user can still be denied when
 * it is applied, for example if it refers to the lease of another user. */
static void watch_for_denial(const struct call *c, struct audit_reply *reply)
{
    const struct user *user = c->caller->user;
    if (user->name.size == 0) {
        return;
    }
    struct ordinary_command *command = NEW(struct ordinary_command);
    *command = (struct ordinary_command){.n = c->n,
                                         .reply = *reply,
                                         .user = slice_copy(user->name),
                                         .address = slice_copy(user->address)};
    *reply = (struct audit_reply){on_ordinary_reply, command};
}

static struct record make_action_record(struct node *n, const struct user *user,
                                        const struct machine_request *q,
                                        const struct admin_action *action)
{
    char method[TEXT_BYTES];
    snprintf(method, sizeof method, "%.*s %.*s", (int)q->machine.size,
             (const char *)q->machine.data, (int)q->name.size, (const char *)q->name.data);
    struct record r = make_record(n, user, method);
    copy_printable(buffer_bytes(&action->subject), r.subject);
    copy_printable(action->state, r.state);
    copy_printable(buffer_bytes(&action->description), r.action);
    if (action->login.size > 0) {
        copy_printable(action->login, r.user);
    }
    r.is_control_record = action->is_control_record;
    r.detail_name = action->detail_name;
    buffer_add_bytes(&r.detail, buffer_bytes(&action->detail));
    return r;
}

enum err audit_command(const struct call *c, const struct machine_request *q,
                       struct audit_reply *reply, struct buffer *new_args, struct errmsg *errmsg)
{
    if (c->caller->user == NULL) {
        return ERR_OK;
    }
    if (admin_action_is_plain_write(q)) {
        watch_for_denial(c, reply);
        return ERR_OK;
    }
    struct user user = *c->caller->user;
    user.protected_prefixes = machines_protected_prefixes(c->n->machines);
    struct admin_action action;
    enum err e = admin_action_inspect(&user, q, clock_wall_ms(c->n->ports.clock), &action, errmsg);
    if (e == ERR_OK && action.is_administrative) {
        const struct record r = make_action_record(c->n, &user, q, &action);
        *reply = await_reply(c, &r);
    } else if (e == ERR_OK) {
        watch_for_denial(c, reply);
    }
    buffer_add_bytes(new_args, buffer_bytes(&action.args));
    admin_action_close(&action);
    return e;
}
