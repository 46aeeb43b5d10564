#include "node/apply/hash_check.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum { CHECK_INTERVAL_US = 10000000, REPLY_TIMEOUT_US = 2000000 };

static void start_check(struct node *n, raft_index index);
static void end_check(struct hash_check *h);

/* ---- sums ----------------------------------------------------------------------------------- */

static bool is_zero(struct state_hash h)
{
    return (h.lo | h.hi) == 0;
}

static struct machine_sum *find_or_add_sum(struct machine_sums *s, struct bytes name)
{
    size_t at = 0;
    while (at < s->count && bytes_compare(bytes_of_string(s->list[at].name), name) < 0) {
        at++;
    }
    if (at < s->count && bytes_is(name, s->list[at].name)) {
        return &s->list[at];
    }
    ARRAY_MAKE_ROOM(s->list, s->count, s->capacity, 4);
    memmove(s->list + at + 1, s->list + at, (s->count - at) * sizeof *s->list);
    s->count++;
    struct machine_sum *sum = &s->list[at];
    *sum = (struct machine_sum){0};
    snprintf(sum->name, sizeof sum->name, "%.*s", (int)name.size, (const char *)name.data);
    return sum;
}

static void add_to_sum(struct machine_sums *s, struct bytes machine, struct state_hash delta)
{
    if (!is_zero(delta) && machine.size > 0 && machine.size <= ENTRY_MACHINE_NAME_MAX) {
        struct machine_sum *sum = find_or_add_sum(s, machine);
        sum->hash = state_hash_add(sum->hash, delta);
    }
}

void hash_check_update(struct node *n, struct bytes machine, struct state_hash before)
{
    add_to_sum(&n->hash_check.sums, machine, state_hash_subtract(state_hash(n->state), before));
}

static void write_sum(struct buffer *out, const char *name, struct state_hash hash)
{
    write_array(out, 3);
    write_text(out, name);
    write_u64(out, hash.hi);
    write_u64(out, hash.lo);
}

/* Encodes the current sums. A zero sum is omitted: it remains from a removed state machine, which
 * a node that started from a later snapshot does not list. */
static struct slice encode_sums(const struct node *n)
{
    const struct machine_sums *s = &n->hash_check.sums;
    uint32_t machines = 0;
    for (size_t i = 0; i < s->count; i++) {
        if (!is_zero(s->list[i].hash)) {
            machines++;
        }
    }
    struct buffer out = {0};
    write_array(&out, 1 + machines);
    write_sum(&out, "", state_hash(n->state));
    for (size_t i = 0; i < s->count; i++) {
        if (!is_zero(s->list[i].hash)) {
            write_sum(&out, s->list[i].name, s->list[i].hash);
        }
    }
    const struct slice sums = slice_copy(buffer_bytes(&out));
    buffer_close(&out);
    return sums;
}

/* Returns the slot in the ring of checkpoints for this index. It may hold another checkpoint. */
static struct hash_check_point *checkpoint_slot(struct hash_check *h, raft_index index)
{
    return &h->points[index / HASH_CHECK_INTERVAL % HASH_CHECK_POINTS];
}

void hash_check_on_applied(struct node *n, raft_index index)
{
    if (index % HASH_CHECK_INTERVAL != 0) {
        return;
    }
    sessions_flush(&n->sessions);
    struct hash_check_point *p = checkpoint_slot(&n->hash_check, index);
    slice_close(&p->sums);
    *p = (struct hash_check_point){.index = index, .sums = encode_sums(n)};
}

/* ---- Snapshot restore ------------------------------------------------------------------------ */

void hash_check_restore_begin(struct node *n)
{
    n->hash_check.restoring.count = 0;
}

/* Returns the state machine that owns a state key, or an empty name. The keys are laid out as
 * DATA name 0x00 path for its data, and SYSTEM SOURCES name for its source; see machine.h. */
static struct bytes machine_of_key(struct bytes key)
{
    if (key.size > 1 && key.data[0] == MACHINES_KEY_DATA) {
        const uint8_t *name = key.data + 1;
        const uint8_t *end = memchr(name, 0, key.size - 1);
        return bytes_of(name, end != NULL ? (size_t)(end - name) : 0);
    }
    if (key.size > 2 && key.data[0] == MACHINES_KEY_SYSTEM && key.data[1] == MACHINES_KEY_SOURCES) {
        return bytes_of(key.data + 2, key.size - 2);
    }
    return (struct bytes){0};
}

void hash_check_restore_pair(struct node *n, struct bytes key, struct state_hash before)
{
    add_to_sum(&n->hash_check.restoring, machine_of_key(key),
               state_hash_subtract(state_restore_hash(n->state), before));
}

void hash_check_restore_end(struct node *n)
{
    struct machine_sums old = n->hash_check.sums;
    n->hash_check.sums = n->hash_check.restoring;
    n->hash_check.restoring = old; /* The next restore reuses the list. */
    /* The running check and the last result describe the old state. */
    end_check(&n->hash_check);
    if (hash_check_has_diverged(n, n->id)) {
        n->hash_check.result.diverged_index = 0;
        n->hash_check.result.diverged_count = 0;
    }
    for (int i = 0; i < HASH_CHECK_POINTS; i++) { /* Discard the old state's checkpoints. */
        slice_close(&n->hash_check.points[i].sums);
        n->hash_check.points[i].index = 0;
    }
}

/* ---- comparing ------------------------------------------------------------------------------ */

/* Returns this node's sums at index, or an empty slice if they are unavailable. */
static struct slice sums_at(struct node *n, raft_index index)
{
    const struct hash_check_point *p = checkpoint_slot(&n->hash_check, index);
    if (index == 0 || node_may_diverge_at(n, index) || node_is_installing_snapshot(n)) {
        return (struct slice){0};
    }
    if (p->index == index) {
        return slice_ref(p->sums);
    }
    if (index != n->apply.last_applied) {
        return (struct slice){0};
    }
    return encode_sums(n);
}

/* Compares the first sum, the hash of the whole state. */
static bool is_same_state(struct bytes a, struct bytes b)
{
    struct reader x = reader_of(a), y = reader_of(b);
    read_array(&x);
    read_array(&y);
    return bytes_equal(read_raw(&x), read_raw(&y));
}

static struct bytes name_of_sum(struct bytes sum)
{
    struct reader r = reader_of(sum);
    read_array(&r);
    return read_str(&r, ENTRY_MACHINE_NAME_MAX);
}

/* Returns the name that sorts first. One of the sums may be empty, because its list has ended. */
static struct bytes lesser_name(struct bytes sum_a, struct bytes sum_b)
{
    if (sum_a.size == 0) {
        return name_of_sum(sum_b);
    }
    if (sum_b.size == 0) {
        return name_of_sum(sum_a);
    }
    const struct bytes a = name_of_sum(sum_a), b = name_of_sum(sum_b);
    return bytes_compare(b, a) < 0 ? b : a;
}

/* Finds the first state machine whose hash differs, or "" if there is none. */
static void find_diverged_machine(struct bytes a, struct bytes b,
                                  char out[ENTRY_MACHINE_NAME_MAX + 1])
{
    struct reader x = reader_of(a), y = reader_of(b);
    uint32_t count_x = read_array(&x), count_y = read_array(&y);
    out[0] = 0;
    /* Skip the hash of the whole state. */
    read_skip(&x);
    read_skip(&y);
    for (uint32_t i = 1; i < count_x || i < count_y; i++) {
        struct bytes of_x = i < count_x ? read_raw(&x) : (struct bytes){0};
        struct bytes of_y = i < count_y ? read_raw(&y) : (struct bytes){0};
        if (!bytes_equal(of_x, of_y)) {
            /* The lists are sorted, so the lesser of two names is missing from the other list. */
            const struct bytes name = lesser_name(of_x, of_y);
            snprintf(out, ENTRY_MACHINE_NAME_MAX + 1, "%.*s", (int)name.size,
                     (const char *)name.data);
            return;
        }
    }
}

void hash_check_write_reply(struct node *n, struct bytes params, struct buffer *out)
{
    struct reader r = reader_of(params);
    read_array_of(&r, 1);
    raft_index index = read_u64(&r);
    struct slice sums = reader_end(&r) == ERR_OK ? sums_at(n, index) : (struct slice){0};
    write_bin(out, slice_bytes(sums));
    slice_close(&sums);
}

/* ---- the result ----------------------------------------------------------------------------- */

const char *node_divergence(const struct node *n)
{
    return n->hash_check.result.diverged_index != 0 ? n->hash_check.text : NULL;
}

bool hash_check_has_diverged(const struct node *n, raft_id id)
{
    for (uint32_t i = 0; i < n->hash_check.result.diverged_count; i++) {
        if (n->hash_check.result.diverged[i] == id) {
            return true;
        }
    }
    return false;
}

static void format_divergence(struct node *n)
{
    struct hash_check *h = &n->hash_check;
    struct buffer names = {0};
    for (uint32_t i = 0; i < h->result.diverged_count; i++) {
        buffer_add_format(&names, "%s%s", i > 0 ? ", " : "",
                          members_name(n, h->result.diverged[i]));
    }
    snprintf(
        h->text, sizeof h->text,
        "after entry %" PRIu64
        " the state of %s differs from the majority%s%s; save a copy of its data directory and "
        "report the bug, then resync it: moonkeeper snapshot resync --endpoints ITS-CLIENT-ADDRESS",
        h->result.diverged_index, buffer_text(&names),
        h->result.machine[0] != 0 ? ", in machine " : "", h->result.machine);
    buffer_close(&names);
}

/* Returns true if both results report divergence of the same nodes. */
static bool is_same_divergence(const struct hash_check_result *a, const struct hash_check_result *b)
{
    return a->diverged_index != 0 && b->diverged_index != 0 &&
           a->diverged_count == b->diverged_count &&
           memcmp(a->diverged, b->diverged, a->diverged_count * sizeof a->diverged[0]) == 0;
}

/* Stores a result, and logs a new or resolved divergence. */
static void record_result(struct node *n, const struct hash_check_result *result)
{
    struct hash_check *h = &n->hash_check;
    const struct hash_check_result previous = h->result;
    h->result = *result;
    if (is_same_divergence(&previous, result)) {
        h->result.diverged_index = previous.diverged_index; /* Keep the first detection. */
    } else if (result->diverged_index != 0) {
        format_divergence(n);
        log_error(n->ports.log, h->text, log_u64("entry", result->diverged_index),
                  log_text("machine", result->machine));
    } else if (previous.diverged_index != 0) {
        log_info(n->ports.log, "state divergence resolved");
    }
}

void hash_check_on_result(struct node *n, raft_id from, struct bytes params)
{
    struct hash_check_result result = {0};
    struct reader r = reader_of(params);
    read_array_of(&r, 3);
    result.diverged_index = read_u64(&r);
    read_text(&r, result.machine, sizeof result.machine);
    uint32_t count = read_array(&r);
    for (uint32_t i = 0; i < count && i < RAFT_MEMBERS_MAX; i++) {
        result.diverged[result.diverged_count++] = read_u64(&r);
    }
    if (reader_end(&r) == ERR_OK && from == raft_leader(n->raft)) {
        record_result(n, &result);
        /* Verify the result before withdrawing, because the leader may lack a majority for it. */
        if (hash_check_has_diverged(n, n->id) && !divergence_is_active(&n->divergence)) {
            start_check(n, result.diverged_index);
        }
    }
}

static void broadcast_result(struct node *n, const struct hash_check_result *result)
{
    struct buffer params = {0};
    write_array(&params, 3);
    write_u64(&params, result->diverged_index);
    write_text(&params, result->machine);
    write_array(&params, result->diverged_count);
    for (uint32_t i = 0; i < result->diverged_count; i++) {
        write_u64(&params, result->diverged[i]);
    }
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        if (n->peers.links[i]->up) {
            peer_rpc_notify(n, n->peers.links[i]->id, "state_diverged", buffer_bytes(&params));
        }
    }
    buffer_close(&params);
}

/* ---- Running a check ------------------------------------------------------------------------- */

/* Returns the number of voters that have reported this state. */
static uint32_t count_voters_with(const struct node *n, struct slice sums)
{
    const struct hash_check *h = &n->hash_check;
    uint32_t count = 0;
    for (uint32_t i = 0; i < h->replies_count; i++) {
        const struct membership_member *m = membership_find(members_current(n), h->replies[i].id);
        if (m != NULL && m->voter &&
            is_same_state(slice_bytes(sums), slice_bytes(h->replies[i].sums))) {
            count++;
        }
    }
    return count;
}

/* Returns the most common state among the voters. The local reply comes first and wins ties. */
static const struct hash_check_reply *find_most_common(const struct node *n)
{
    const struct hash_check *h = &n->hash_check;
    const struct hash_check_reply *best = &h->replies[0];
    uint32_t best_count = 0;
    for (uint32_t i = 0; i < h->replies_count; i++) {
        uint32_t count = count_voters_with(n, h->replies[i].sums);
        if (count > best_count) {
            best = &h->replies[i];
            best_count = count;
        }
    }
    return best;
}

static raft_index last_checkpoint(const struct node *n)
{
    return n->apply.last_applied - n->apply.last_applied % HASH_CHECK_INTERVAL;
}

/* Ends the check in progress, if any. Replies that arrive later are ignored. */
static void end_check(struct hash_check *h)
{
    for (uint32_t i = 0; i < h->replies_count; i++) {
        slice_close(&h->replies[i].sums);
    }
    h->replies_count = 0;
    h->check_index = 0;
    h->check_number++;
}

static void publish_result(struct node *n, struct bytes expected)
{
    struct hash_check *h = &n->hash_check;
    struct hash_check_result result = {0};
    for (uint32_t i = 0; i < h->replies_count; i++) {
        struct bytes sums = slice_bytes(h->replies[i].sums);
        if (!is_same_state(sums, expected)) {
            result.diverged_index = h->check_index;
            result.diverged[result.diverged_count++] = h->replies[i].id;
            find_diverged_machine(sums, expected, result.machine);
        }
    }
    /* Agreement is announced too, because the members may hold an earlier leader's result. */
    const bool has_all_replies = h->replies_count == members_current(n)->count;
    if (result.diverged_index != 0 || has_all_replies) {
        broadcast_result(n, &result);
        record_result(n, &result);
    }
}

/* Evaluates the replies. The leader announces the result, and any node withdraws if a majority of
 * the voters agrees on a state other than its own. */
static void finish_check(struct node *n)
{
    struct hash_check *h = &n->hash_check;
    const struct slice common = find_most_common(n)->sums;
    const uint32_t voters = membership_count_voters(members_current(n));
    bool is_majority = 2 * count_voters_with(n, common) > voters;
    const struct slice own = h->replies[0].sums;
    bool differs = !is_same_state(slice_bytes(own), slice_bytes(common));
    if (node_is_leader(n)) {
        publish_result(n, slice_bytes(common));
    }
    end_check(h);
    if (is_majority && differs) {
        divergence_on_detected(n);
    }
}

struct check_request {
    struct node *n;
    raft_id id;
    uint64_t check_number;
};

static void on_reply(void *ctx, const struct node_reply *reply)
{
    const struct check_request q = *(struct check_request *)ctx;
    free(ctx);
    struct hash_check *h = &q.n->hash_check;
    if (h->check_number != q.check_number) {
        return;
    }
    struct reader r = reader_of(reply->result);
    struct bytes sums = reply->err == ERR_OK ? read_bin(&r, SIZE_MAX) : (struct bytes){0};
    if (sums.size > 0 && r.err == ERR_OK && h->replies_count < RAFT_MEMBERS_MAX) {
        h->replies[h->replies_count++] =
            (struct hash_check_reply){.id = q.id, .sums = slice_copy(sums)};
    }
    h->waiting--;
    if (h->waiting == 0) {
        finish_check(q.n);
    }
}

/* Asks each connected member for its sums at index. on_reply() collects them. */
static void request_sums(struct node *n, raft_index index)
{
    struct hash_check *h = &n->hash_check;
    struct buffer params = {0};
    write_array(&params, 1);
    write_u64(&params, index);
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        const struct peer_link *link = peers_find(n, members->at[i].id);
        if (link != NULL && link->up && !peer_rpc_is_full(n)) {
            struct check_request *q = NEW(struct check_request);
            *q = (struct check_request){.n = n, .id = link->id, .check_number = h->check_number};
            h->waiting++;
            peer_rpc_request(n, link->id, "state_compare", buffer_bytes(&params), REPLY_TIMEOUT_US,
                             on_reply, q);
        }
    }
    buffer_close(&params);
}

/* Chooses the index to compare. This is last_applied if the cluster is idle. Under load, followers
 * lag behind, so the second most recent checkpoint is used. */
static raft_index choose_index(const struct node *n)
{
    const raft_index applied = n->apply.last_applied;
    const bool is_idle = applied - n->hash_check.last_index < HASH_CHECK_INTERVAL;
    if (is_idle || applied < 2 * HASH_CHECK_INTERVAL) {
        return applied;
    }
    return last_checkpoint(n) - HASH_CHECK_INTERVAL;
}

/* Compares the states at index, or at the last checkpoint if this node has moved on. */
static void start_check(struct node *n, raft_index index)
{
    struct hash_check *h = &n->hash_check;
    end_check(h);
    struct slice own = sums_at(n, index);
    if (own.size == 0) {
        index = last_checkpoint(n);
        own = sums_at(n, index);
    }
    if (own.size == 0) {
        return;
    }
    h->check_index = index;
    h->waiting = 0;
    h->replies[h->replies_count++] = (struct hash_check_reply){.id = n->id, .sums = own};
    request_sums(n, index);
}

/* ---- Timers ---------------------------------------------------------------------------------- */

void hash_check_tick(struct node *n, uint64_t now_us)
{
    if (now_us >= hash_check_deadline(n)) {
        n->hash_check.check_us = now_us + CHECK_INTERVAL_US;
        const raft_index index = choose_index(n);
        n->hash_check.last_index = n->apply.last_applied;
        start_check(n, index);
    }
}

uint64_t hash_check_deadline(const struct node *n)
{
    return node_is_leader(n) && members_current(n)->count > 1 ? n->hash_check.check_us : UINT64_MAX;
}

void hash_check_close(struct node *n)
{
    end_check(&n->hash_check);
    for (int i = 0; i < HASH_CHECK_POINTS; i++) {
        slice_close(&n->hash_check.points[i].sums);
    }
    free(n->hash_check.sums.list);
    free(n->hash_check.restoring.list);
}
