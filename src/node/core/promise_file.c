#include "node/core/promise_file.h"

#include <inttypes.h>
#include <stdlib.h>

#include "node/node_internal.h"
#include "store/small_file.h"

enum {
    RETRY_US = 1000000,
    /* The release that introduced this cluster version also introduced the file. */
    FIRST_CLUSTER_VERSION_WITH_FILE = 7,
};

static const char file_name[] = "promise"; /* One line with the duration in microseconds. */

/* ---- The format ------------------------------------------------------------------------------ */

/* The word needs no checksum, because no damage to a number produces it. */
static bool is_declared_expired(const struct fs_port *fs)
{
    struct buffer text = {0};
    bool is_expired = false;
    if (small_file_read_plain(fs, file_name, &text) == ERR_OK) {
        const struct bytes content = buffer_bytes(&text);
        is_expired = bytes_is(content, "expired\n") || bytes_is(content, "expired");
    }
    buffer_close(&text);
    return is_expired;
}

static enum err parse_duration(const char *text, uint64_t *duration_us)
{
    char *end;
    const uint64_t number = strtoull(text, &end, 10);
    if (end == text || *end != '\n' || number > RAFT_LEASE_MAX_US) {
        return ERR_CORRUPT;
    }
    *duration_us = number;
    return ERR_OK;
}

enum err promise_file_read(const struct fs_port *fs, uint64_t *duration_us)
{
    struct buffer text = {0};
    enum err e = small_file_read(fs, file_name, &text, NULL);
    if (e == ERR_OK) {
        e = parse_duration(buffer_text(&text), duration_us);
    } else if (e == ERR_CORRUPT && is_declared_expired(fs)) {
        *duration_us = 0;
        e = ERR_OK;
    }
    buffer_close(&text);
    return e;
}

enum err promise_file_write(const struct fs_port *fs, uint64_t duration_us, struct errmsg *errmsg)
{
    struct buffer text = {0};
    buffer_add_format(&text, "%" PRIu64 "\n", duration_us);
    enum err e = small_file_replace(fs, file_name, &text, errmsg);
    buffer_close(&text);
    return e;
}

/* ---- Startup --------------------------------------------------------------------------------- */

/* Returns true if the cluster has never had another member, to which this node could have made a
 * promise. Being the only member now is not enough: a leader that removes itself keeps its lease
 * until it learns that the change is committed. */
static bool has_always_been_alone(const struct node *n)
{
    const struct membership *members = members_current(n);
    return members->count == 1 && members->at[0].id == n->id && members->removed_count == 0;
}

static bool predates_file(uint32_t cluster_version)
{
    return cluster_version != 0 && cluster_version < FIRST_CLUSTER_VERSION_WITH_FILE;
}

static const char *name_defect(enum err e)
{
    switch (e) {
    case ERR_NOT_FOUND:
        return "missing";
    case ERR_CORRUPT:
        return "damaged";
    default:
        return "unreadable";
    }
}

/* The file must exist before the first term is durable. A crash could otherwise leave a directory
 * that cannot be told from one that has lost the file. */
static enum err create_file(struct node *n, struct errmsg *errmsg)
{
    struct promise_file *f = &n->promise_file;
    if (f->recorded_us == n->options.raft.lease_us && f->recorded_us != 0) {
        return ERR_OK;
    }
    f->recorded_us = n->options.raft.lease_us;
    return promise_file_write(n->ports.fs, f->recorded_us, errmsg);
}

enum err promise_file_open(struct node *n, struct promise_history history, struct errmsg *errmsg)
{
    struct promise_file *f = &n->promise_file;
    *f = (struct promise_file){.retry_us = UINT64_MAX};
    if (n->options.is_offline) {
        return ERR_OK;
    }
    /* The store has synced the directory, so a file that an earlier process renamed is durable. */
    enum err e = promise_file_read(n->ports.fs, &f->recorded_us);
    if (e == ERR_IO) { /* Only an error that persists is worth the longest wait. */
        e = promise_file_read(n->ports.fs, &f->recorded_us);
    }
    if (err_is_transient(e)) {
        return err_format(errmsg, e, "cannot read %s/%s: %s",
                          n->ports.fs->v->path(n->ports.fs->ctx), file_name, err_message(e));
    }
    if (!history.may_have_promised) {
        return create_file(n, errmsg);
    }
    if (has_always_been_alone(n) ||
        (e == ERR_NOT_FOUND && predates_file(history.cluster_version))) {
        return ERR_OK;
    }
    if (e == ERR_OK) {
        f->promised_us = f->recorded_us;
        return ERR_OK;
    }
    f->defect = name_defect(e);
    f->promised_us = RAFT_LEASE_MAX_US;
    log_warn(n->ports.log, "the duration of earlier promises is unknown",
             log_text("file", file_name), log_text("reason", f->defect));
    return ERR_OK;
}

/* ---- Updates --------------------------------------------------------------------------------- */

static void submit(struct node *n, struct promise_job *job, struct executor_job steps,
                   uint64_t duration_us)
{
    *job =
        (struct promise_job){.job = steps, .n = n, .is_pending = true, .duration_us = duration_us};
    executor_submit(n->ports.disk, &job->job);
}

/* Runs on the disk thread. */
static void run_update(struct executor_job *job)
{
    struct promise_job *update = (struct promise_job *)job;
    update->result = promise_file_write(update->n->ports.fs, update->duration_us, NULL);
}

static void on_updated(struct executor_job *job)
{
    struct promise_job *update = (struct promise_job *)job;
    struct node *n = update->n;
    struct promise_file *f = &n->promise_file;
    f->write_error = update->result;
    if (f->write_error != ERR_OK) { /* The health monitor logs it. */
        f->retry_us = node_now(n) + RETRY_US;
        return;
    }
    update->is_pending = false;
    f->recorded_us = update->duration_us;
    f->promised_us = update->duration_us;
    f->defect = NULL;
    node_turn(n, &(struct raft_event){.type = RAFT_EVENT_PROMISE_RECORDED, .now_us = node_now(n)});
}

void promise_file_record(struct node *n, uint64_t duration_us)
{
    struct promise_file *f = &n->promise_file;
    f->retry_us = UINT64_MAX;
    submit(n, &f->update, (struct executor_job){.run = run_update, .done = on_updated},
           duration_us);
}

uint64_t promise_file_deadline(const struct node *n)
{
    return n->promise_file.retry_us;
}

void promise_file_tick(struct node *n, uint64_t now_us)
{
    if (now_us >= n->promise_file.retry_us) {
        promise_file_record(n, n->promise_file.update.duration_us);
    }
}

/* ---- Repair ---------------------------------------------------------------------------------- */

/* Runs on the disk thread. */
static void run_repair(struct executor_job *job)
{
    struct promise_job *repair = (struct promise_job *)job;
    const struct fs_port *fs = repair->n->ports.fs;
    uint64_t found_us = 0;
    if (promise_file_read(fs, &found_us) != ERR_OK || found_us != repair->duration_us) {
        repair->result = promise_file_write(fs, repair->duration_us, NULL);
    }
}

static void on_repaired(struct executor_job *job)
{
    struct promise_job *repair = (struct promise_job *)job;
    repair->is_pending = false;
    if (repair->result != ERR_OK) { /* The next scrub tries again. */
        log_warn(repair->n->ports.log, "cannot repair a damaged file", log_text("file", file_name),
                 log_text("err", err_message(repair->result)));
    }
}

void promise_file_refresh(struct node *n)
{
    struct promise_file *f = &n->promise_file;
    /* A repair that ran after a pending update would bring back the previous duration. */
    if (f->recorded_us != 0 && !f->update.is_pending && !f->repair.is_pending) {
        submit(n, &f->repair, (struct executor_job){.run = run_repair, .done = on_repaired},
               f->recorded_us);
    }
}
