/* Checks that the file "promise" covers a promise from before the node grants it until a later term
 * has a leader. The durations come from the messages and from the disk, so the check does not depend
 * on the bookkeeping of the Raft core. */
#include "node/core/promise_file.h"
#include "sim/fs/fs.h"
#include "sim/safety/internal.h"

/* Updates recorded_us. Returns false if the file is damaged or missing. */
static bool read_record(struct safety *s, uint32_t host)
{
    struct sim_fs *disk = sim_process_disk(s->options.all[host]);
    sim_fs_suspend_faults(disk, true);
    const enum err e = promise_file_read(sim_fs_port(disk), &s->hosts[host].recorded_us);
    sim_fs_suspend_faults(disk, false);
    return e == ERR_OK;
}

static void check_record_covers_grant(struct safety *s, uint32_t host, uint64_t recorded_us)
{
    const struct host_model *h = &s->hosts[host];
    if (recorded_us < h->granted_us) {
        safety_fail(s, host, "promises are recorded",
                    "granted a promise of %llu us in term %llu, but records %llu us",
                    (unsigned long long)h->granted_us, (unsigned long long)h->granted_term,
                    (unsigned long long)recorded_us);
    }
}

void safety_promises_started(struct safety *s, uint32_t host)
{
    struct host_model *h = &s->hosts[host];
    h->recorded_us = 0;
    h->is_recording = false;
    h->requested_us = 0;
    /* A lost record means the longest wait, and 0 is an operator's word that no lease is left. */
    if (read_record(s, host) && h->recorded_us != 0) {
        check_record_covers_grant(s, host, h->recorded_us);
    }
}

void safety_promises_stepped(struct safety *s, uint32_t host, const struct raft_event *event,
                             const struct raft_effects *effects)
{
    struct host_model *h = &s->hosts[host];
    if (event->type == RAFT_EVENT_PROMISE_RECORDED) {
        h->is_recording = false;
    } else if (event->type == RAFT_EVENT_RECEIVE && event->receive.message->term == h->term) {
        const struct raft_message *m = event->receive.message;
        if (m->type == RAFT_MESSAGE_APPEND) {
            h->requested_us = m->append.lease_us;
        } else if (m->type == RAFT_MESSAGE_INSTALL_SNAPSHOT) {
            h->requested_us = m->install_snapshot.lease_us;
        }
    }
    if (h->term > h->granted_term && raft_leader(node_raft(h->node)) != 0) {
        h->granted_us = 0; /* check_lease() verifies that the earlier lease has ended. */
    }
    if (effects->record_us != 0) {
        h->is_recording = true;
        check_record_covers_grant(s, host, effects->record_us);
    }
}

void safety_promises_job_done(struct safety *s, uint32_t host)
{
    if (s->hosts[host].is_recording) {
        (void)read_record(s, host);
    }
}

static bool is_grant(const struct raft_message *m)
{
    if (m->type == RAFT_MESSAGE_APPEND_REPLY) {
        return m->append_reply.sent_us != 0;
    }
    return m->type == RAFT_MESSAGE_INSTALL_SNAPSHOT_REPLY && m->install_snapshot_reply.sent_us != 0;
}

void safety_promises_check_message(struct safety *s, uint32_t host, const struct raft_message *m)
{
    struct host_model *h = &s->hosts[host];
    if (is_grant(m)) {
        h->granted_term = m->term;
        h->granted_us = h->requested_us;
        check_record_covers_grant(s, host, h->recorded_us);
    }
}
