#include "node/core/marker.h"

#include <inttypes.h>
#include <stdlib.h>

#include "node/node_internal.h"
#include "store/small_file.h"

enum { RETRY_US = 1000000 };

static struct marker *marker_of_job(struct executor_job *job)
{
    return (struct marker *)((char *)job - offsetof(struct marker, job));
}

/* Writes job_value, or removes the file if that is 0. Runs on the disk thread, except while the
 * node is opened. */
static void save(struct executor_job *job)
{
    struct marker *m = marker_of_job(job);
    const struct fs_port *fs = m->n->ports.fs;
    if (m->job_value == 0) {
        enum err e = fs->v->remove(fs->ctx, m->name);
        if (e == ERR_OK || e == ERR_NOT_FOUND) {
            e = fs->v->sync_dir(fs->ctx, ".");
        }
        m->job_result = e;
        return;
    }
    struct buffer text = {0};
    buffer_add_format(&text, "%016" PRIx64 " %" PRIu64 "\n", m->n->id, m->job_value);
    m->job_result = small_file_replace(fs, m->name, &text, NULL);
    buffer_close(&text);
}

static void finish_save(struct executor_job *job)
{
    struct marker *m = marker_of_job(job);
    m->is_saving = false;
    if (m->job_result != ERR_OK) {
        log_error(m->n->ports.log,
                  "cannot record the quarantine; copy the data directory before restarting",
                  log_text("file", m->name), log_text("err", err_message(m->job_result)));
        m->retry_us = node_now(m->n) + RETRY_US;
    } else if (m->job_value != m->value) { /* The value changed during the write. */
        m->retry_us = node_now(m->n);
    }
}

void marker_set(struct marker *m, uint64_t value)
{
    m->value = value;
    if (!m->is_saving) {
        m->is_saving = true;
        m->retry_us = UINT64_MAX;
        m->job_value = value;
        m->job = (struct executor_job){.run = save, .done = finish_save};
        executor_submit(m->n->ports.disk, &m->job);
    }
}

void marker_tick(struct marker *m, uint64_t now_us)
{
    if (now_us >= m->retry_us) {
        marker_set(m, m->value);
    }
}

void marker_refresh(struct marker *m)
{
    if (m->value != 0) {
        marker_set(m, m->value);
    }
}

/* Like marker_set(), but blocks. */
static void save_now(struct marker *m, uint64_t value)
{
    m->value = m->job_value = value;
    save(&m->job);
    finish_save(&m->job);
}

enum err marker_open(struct marker *m, struct node *n, const char *name, uint64_t fallback,
                     struct errmsg *errmsg)
{
    *m = (struct marker){.n = n, .name = name, .retry_us = UINT64_MAX};
    struct buffer text = {0};
    char *rest;
    enum err e = small_file_read(n->ports.fs, name, &text, errmsg);
    if (e == ERR_OK && strtoull(buffer_text(&text), &rest, 16) == n->id) {
        m->value = strtoull(rest, NULL, 10);
    } else if (e == ERR_OK) {
        /* The file has another ID. Remove it, because it would count again if it were damaged. */
        save_now(m, 0);
    } else if (e != ERR_NOT_FOUND && !err_is_transient(e)) {
        /* Rewrite the damaged file with the current ID, so that `recover` can invalidate it. */
        log_warn(n->ports.log, "quarantine marker is damaged", log_text("file", name));
        save_now(m, fallback);
    }
    buffer_close(&text);
    return err_is_transient(e) ? e : ERR_OK;
}
