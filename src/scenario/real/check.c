/* Black-box checks of the Raft invariants (Figure 3). Collects each node's status, stops the nodes
 * gracefully, compares their logs on disk, and starts them again.
 *
 * These phases are asynchronous. Each one sends a request, called a step, to every running node, and
 * the next phase begins when all of them have replied. */
#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "scenario/disk_log.h"
#include "scenario/real/internal.h"
#include "wire/reader.h"

enum { HASH_TEXT_BYTES = 33 }; /* includes the terminating NUL */

/* Status reported by a node. */
struct reported_status {
    bool known;                   /* the node has replied with a valid status */
    bool votes[TARGET_NODES_MAX]; /* voter flags in this node's membership, by node - 1 */
    uint64_t commit_index, last_applied;
    char hash[HASH_TEXT_BYTES]; /* state hash */
};

struct real_check {
    struct target_real *target;
    node_reply_fn reply;
    void *ctx;
    bool ends_test; /* the nodes stay down afterward */
    bool aborted;   /* the cluster is being closed */
    bool was_running[TARGET_NODES_MAX];
    struct reported_status statuses[TARGET_NODES_MAX];
    uint32_t pending;                   /* outstanding replies */
    void (*next)(struct real_check *c); /* called when all replies have arrived */
    char violation[512];                /* the first one found, or empty */
};

/* Context of one outstanding reply. */
struct step {
    struct real_check *check;
    uint32_t node; /* 1-based */
};

__attribute__((format(printf, 2, 3))) static void record_violation(struct real_check *c,
                                                                   const char *format, ...)
{
    if (c->violation[0] == 0) {
        va_list args;
        va_start(args, format);
        vsnprintf(c->violation, sizeof c->violation, format, args);
        va_end(args);
    }
}

static void finish(struct real_check *c)
{
    c->target->check = NULL;
    struct node_reply reply = {.err = ERR_OK};
    if (c->aborted) {
        reply.err = ERR_SHUTDOWN;
    } else if (c->violation[0] != 0) {
        reply = (struct node_reply){.err = ERR_REJECTED, .message = c->violation};
    }
    c->target->stage->wake_driver = true;
    c->reply(c->ctx, &reply);
    free(c);
}

/* The phase itself counts as one step, which the caller completes after it has sent all requests, so
 * that a synchronous reply cannot end the phase early. */
static void begin_phase(struct real_check *c, void (*next)(struct real_check *c))
{
    c->pending = 1;
    c->next = next;
}

/* Continues with the next phase if this was the last pending step. May free c. */
static void complete_step(struct real_check *c)
{
    c->pending--;
    if (c->pending > 0) {
        return;
    }
    if (c->aborted) {
        finish(c);
    } else {
        c->next(c);
    }
}

static struct step *begin_step(struct real_check *c, uint32_t node)
{
    struct step *s = NEW(struct step);
    *s = (struct step){.check = c, .node = node};
    c->pending++;
    return s;
}

static void complete_step_take(struct step *s)
{
    struct real_check *c = s->check;
    free(s);
    complete_step(c);
}

/* ---- log checks ------------------------------------------------------------------------------ */

/* a and b are 0-based node indexes, like the other subscripts in these checks. */
static void compare_logs(struct real_check *c, const struct disk_log *logs, uint32_t a, uint32_t b)
{
    uint64_t index = disk_log_mismatch(&logs[a], &logs[b]);
    if (index != 0) {
        record_violation(c,
                         "log_matching: n%u and n%u differ at index %" PRIu64
                         ", although their terms match at a later index",
                         a + 1, b + 1, index);
    }
    uint64_t commit_a = c->statuses[a].commit_index, commit_b = c->statuses[b].commit_index;
    uint64_t common_commit = commit_a < commit_b ? commit_a : commit_b;
    for (uint64_t i = 1; i <= common_commit; i++) {
        if (disk_log_differ(&logs[a], &logs[b], i)) {
            record_violation(
                c,
                "state_machine_safety: n%u and n%u have committed different entries at "
                "index %" PRIu64,
                a + 1, b + 1, i);
            return;
        }
    }
}

/* Checks that a node's committed entries are stored on a majority of the voters in that node's
 * configuration. This holds across membership changes, because a change is replicated together with
 * all earlier entries. */
static void check_durability(struct real_check *c, const struct disk_log *logs, uint32_t owner)
{
    const bool *votes = c->statuses[owner].votes;
    for (uint64_t i = 1; i <= c->statuses[owner].commit_index; i++) {
        if (!disk_log_has(&logs[owner], i)) {
            continue;
        }
        uint32_t copies = 0, voters = 0;
        for (uint32_t k = 0; k < c->target->nodes; k++) {
            if (!votes[k]) {
                continue;
            }
            voters++;
            /* A node that has compacted the entry still holds it in its snapshot. */
            if (i <= logs[k].last && !disk_log_differ(&logs[owner], &logs[k], i)) {
                copies++;
            }
        }
        if (copies <= voters / 2) {
            record_violation(
                c, "durability: index %" PRIu64 ", which n%u has committed, is on %u of %u disks",
                i, owner + 1, copies, voters);
            return;
        }
    }
}

static void check_logs(struct real_check *c)
{
    struct target_real *t = c->target;
    struct disk_log logs[TARGET_NODES_MAX] = {{0}};
    for (uint32_t i = 0; i < t->nodes; i++) {
        struct errmsg errmsg = {""};
        if (t->hosts[i].ever_up &&
            disk_log_read(t->hosts[i].directory, t->hosts[i].name, &logs[i], &errmsg) != ERR_OK) {
            record_violation(c, "durability: cannot read the log of n%u: %s", i + 1, errmsg.text);
        }
    }
    for (uint32_t a = 0; a < t->nodes; a++) {
        for (uint32_t b = a + 1; b < t->nodes; b++) {
            compare_logs(c, logs, a, b);
        }
        check_durability(c, logs, a);
    }
    for (uint32_t i = 0; i < t->nodes; i++) {
        disk_log_close(&logs[i]);
    }
}

/* ---- status checks --------------------------------------------------------------------------- */

/* Checks that nodes which have applied the same number of entries have the same state. */
static void check_states(struct real_check *c)
{
    for (uint32_t a = 0; a < c->target->nodes; a++) {
        for (uint32_t b = a + 1; b < c->target->nodes; b++) {
            const struct reported_status *x = &c->statuses[a], *y = &c->statuses[b];
            if (x->known && y->known && x->last_applied == y->last_applied &&
                strcmp(x->hash, y->hash) != 0) {
                record_violation(c,
                                 "state_machine_safety: n%u and n%u have applied the same %" PRIu64
                                 " entries and their states differ (%s, %s)",
                                 a + 1, b + 1, x->last_applied, x->hash, y->hash);
            }
        }
    }
}

/* Returns true if the node reports in this event that it has become the leader. */
static bool is_own_election(const struct real_event *e)
{
    if (strcmp(e->name, "leader_elected") != 0) {
        return false;
    }
    struct reader r = reader_of(slice_bytes(e->fields));
    uint32_t count = read_map(&r);
    for (uint32_t i = 0; i < count; i++) {
        struct bytes key = read_str(&r, UINT32_MAX);
        if (bytes_is(key, "is_self")) {
            return read_bool(&r) && r.err == ERR_OK;
        }
        read_skip(&r);
    }
    return false;
}

/* Checks that each term has at most one leader (§5.2). Compares all pairs, because events from
 * different nodes may be out of order. */
static void check_elections(struct real_check *c)
{
    const struct target_real *t = c->target;
    for (size_t i = 0; i < t->events_count; i++) {
        if (!is_own_election(&t->events[i])) {
            continue;
        }
        for (size_t k = 0; k < i; k++) {
            if (t->events[k].term == t->events[i].term && t->events[k].node != t->events[i].node &&
                is_own_election(&t->events[k])) {
                record_violation(c,
                                 "election_safety: n%u and n%u were both leader in term %" PRIu64,
                                 t->events[k].node, t->events[i].node, t->events[i].term);
            }
        }
    }
}

static void read_state_hash(struct reader *r, char out[HASH_TEXT_BYTES])
{
    uint32_t count = read_map(r);
    for (uint32_t i = 0; i < count && r->err == ERR_OK; i++) {
        if (bytes_is(read_str(r, UINT32_MAX), "hash")) {
            read_text(r, out, HASH_TEXT_BYTES);
        } else {
            read_skip(r);
        }
    }
}

/* Reads one member's {id, ..., voter} map. */
static void read_voter(struct reader *r, struct reported_status *out)
{
    char id[16] = "";
    bool voter = false;
    uint32_t count = read_map(r);
    for (uint32_t i = 0; i < count && r->err == ERR_OK; i++) {
        struct bytes key = read_str(r, UINT32_MAX);
        if (bytes_is(key, "id")) {
            read_text(r, id, sizeof id);
        } else if (bytes_is(key, "voter")) {
            voter = read_bool(r);
        } else {
            read_skip(r);
        }
    }
    unsigned node = 0;
    if (sscanf(id, "n%u", &node) == 1 && node >= 1 && node <= TARGET_NODES_MAX) {
        out->votes[node - 1] = voter;
    }
}

static void read_status(struct bytes status, struct reported_status *out)
{
    struct reader r = reader_of(status);
    uint32_t count = read_map(&r);
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        struct bytes key = read_str(&r, UINT32_MAX);
        if (bytes_is(key, "commit_index")) {
            out->commit_index = read_u64(&r);
        } else if (bytes_is(key, "last_applied")) {
            out->last_applied = read_u64(&r);
        } else if (bytes_is(key, "members")) {
            uint32_t members = read_array(&r);
            for (uint32_t k = 0; k < members && r.err == ERR_OK; k++) {
                read_voter(&r, out);
            }
        } else if (bytes_is(key, "state")) {
            read_state_hash(&r, out->hash);
        } else {
            read_skip(&r);
        }
    }
    out->known = reader_end(&r) == ERR_OK;
}

/* ---- phases, from last to first ------------------------------------------------------------- */

static void on_started(void *ctx, const struct node_reply *reply)
{
    struct step *s = ctx;
    if (reply->err != ERR_OK) {
        record_violation(s->check, "cannot restart n%u: %s", s->node,
                         reply->message != NULL ? reply->message : err_message(reply->err));
    }
    complete_step_take(s);
}

static void restart_nodes(struct real_check *c)
{
    begin_phase(c, finish);
    for (uint32_t i = 0; i < c->target->nodes; i++) {
        if (c->was_running[i] && !c->ends_test) {
            host_start(&c->target->hosts[i], on_started, begin_step(c, i + 1));
        }
    }
    complete_step(c);
}

static void on_all_stopped(struct real_check *c)
{
    check_states(c);
    check_elections(c);
    check_logs(c);
    restart_nodes(c);
}

static void on_stopped(void *ctx, const struct node_reply *reply)
{
    struct step *s = ctx;
    struct real_check *c = s->check;
    if (reply->err != ERR_OK && !c->aborted) {
        record_violation(c, "cannot stop n%u: %s", s->node,
                         reply->message != NULL ? reply->message : err_message(reply->err));
    }
    complete_step_take(s);
}

static void stop_nodes(struct real_check *c)
{
    begin_phase(c, on_all_stopped);
    for (uint32_t i = 0; i < c->target->nodes; i++) {
        /* A removed node can exit while its status is being read. The host reports other exits. */
        c->was_running[i] &= c->target->hosts[i].state == HOST_UP;
        if (c->was_running[i]) {
            host_stop(&c->target->hosts[i], on_stopped, begin_step(c, i + 1));
        }
    }
    complete_step(c);
}

static void on_status(void *ctx, const struct node_reply *reply)
{
    struct step *s = ctx;
    struct real_check *c = s->check;
    if (reply->err == ERR_OK) {
        read_status(reply->result, &c->statuses[s->node - 1]);
    }
    complete_step_take(s);
}

void target_real_check(struct target *target, const char *rule, bool last, node_reply_fn reply,
                       void *ctx)
{
    (void)rule; /* checking all rules costs no more than checking one */
    struct target_real *t = target_real_of(target);
    if (t->failure[0] != 0) {
        reply(ctx, &(struct node_reply){.err = ERR_REJECTED, .message = t->failure});
        return;
    }
    if (t->check != NULL) {
        reply(ctx,
              &(struct node_reply){.err = ERR_BUSY, .message = "a check is already in progress"});
        return;
    }
    struct real_check *c = NEW(struct real_check);
    *c = (struct real_check){.target = t, .reply = reply, .ctx = ctx, .ends_test = last};
    t->check = c;
    begin_phase(c, stop_nodes);
    for (uint32_t node = 1; node <= t->nodes; node++) {
        struct host *h = &t->hosts[node - 1];
        c->was_running[node - 1] = h->state == HOST_UP;
        if (c->was_running[node - 1]) {
            host_pause(h, false); /* a paused node cannot reply or stop */
            target_real_call(target, node, "status", (struct bytes){0}, on_status,
                             begin_step(c, node));
        }
    }
    complete_step(c);
}

void target_real_check_close(struct target_real *t)
{
    if (t->check != NULL) {
        t->check->aborted = true; /* finishes when the outstanding replies arrive */
    }
}
