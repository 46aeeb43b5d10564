/* After applying entries, the leader calls each state machine's wake(st) and proposes a "wake"
 * command at the requested time. A new leader polls again, so wake-ups survive failover. State
 * machines must use the entry's timestamp to ignore early or duplicate wake-ups.
 *
 * A state machine that the leader has woken gets a throttle, which enforces a pause before its
 * next wake-up. Wake commands from clients do not create one.
 *
 * Cluster time is persisted only in log entries. While any expiration is pending, the leader
 * appends at least one entry per minute, which bounds the time lost in a full cluster restart. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "node/node_internal.h"

enum {
    RETRY_US = 1000000,           /* Retry interval for an unapplied wake command. */
    WAIT_MAX_MS = 3600 * 1000,    /* Longer delays are clamped. */
    FAILED_US = 10000000,         /* Retry interval after wake() fails. */
    RECORD_US = 60000000,         /* Idle time before cluster time is persisted. */
    THROTTLE_US = 10000,          /* Minimum pause after a wake-up, plus 1 µs per instruction. */
    URGENT_SPEEDUP = 32,          /* Divides the pause per instruction; see is_urgent(). */
    CONSECUTIVE_WAKES_MAX = 1000, /* Consecutive wake-ups before a warning. */
};

static const char wake_payload[] = "\x91\xa4wake"; /* ["wake"] in MessagePack */

void machine_timers_init(struct node *n)
{
    n->machine_timers.earliest_us = n->machine_timers.record_us = UINT64_MAX;
}

void machine_timers_close(struct node *n)
{
    free(n->machine_timers.list);
    free(n->machine_timers.throttles);
    n->machine_timers = (struct machine_timers){0};
}

static void clear_timers(struct machine_timers *t)
{
    t->count = 0;
    t->earliest_us = t->record_us = UINT64_MAX;
}

static void copy_name(const char *machine, char out[MACHINE_NAME_BYTES_MAX + 1])
{
    const size_t size = strlen(machine);
    ASSERT(size <= MACHINE_NAME_BYTES_MAX);
    memcpy(out, machine, size + 1);
}

static struct wake *add_timer(struct machine_timers *t, const char *machine)
{
    ARRAY_MAKE_ROOM(t->list, t->count, t->capacity, 4);
    struct wake *wake = &t->list[t->count++];
    *wake = (struct wake){.due_us = UINT64_MAX};
    copy_name(machine, wake->machine);
    return wake;
}

static void set_due_time(struct machine_timers *t, struct wake *wake, uint64_t due_us)
{
    wake->due_us = due_us;
    if (due_us < t->earliest_us) {
        t->earliest_us = due_us;
    }
}

/* Discards wake-up times, which each new entry invalidates, but keeps recent failures. A failing
 * wake() can use its entire instruction budget, so retrying it after every entry would starve
 * heartbeats. */
static void invalidate_timers(struct machine_timers *t, uint64_t now_us)
{
    size_t kept = 0;
    t->earliest_us = t->record_us = UINT64_MAX;
    for (size_t i = 0; i < t->count; i++) {
        const struct wake *wake = &t->list[i];
        if (wake->failed && now_us < wake->due_us) {
            t->earliest_us = min_u64(t->earliest_us, wake->due_us);
            t->list[kept++] = *wake;
        }
    }
    t->count = kept;
}

/* Returns true if wake() recently failed for this version of the state machine. */
static bool has_failed(const struct machine_timers *t, const struct machine_info *info)
{
    for (size_t i = 0; i < t->count; i++) {
        const struct wake *wake = &t->list[i];
        if (wake->failed && wake->version == info->version &&
            strcmp(wake->machine, info->name) == 0) {
            return true;
        }
    }
    return false;
}

static struct wake_throttle *find_throttle(const struct machine_timers *t, struct bytes machine)
{
    for (size_t i = 0; i < t->throttles_count; i++) {
        if (bytes_equal(bytes_of_string(t->throttles[i].machine), machine)) {
            return &t->throttles[i];
        }
    }
    return NULL;
}

/* Returns the throttle of a state machine, and creates it if necessary. */
static struct wake_throttle *ensure_throttle(struct machine_timers *t, const char *machine)
{
    struct wake_throttle *throttle = find_throttle(t, bytes_of_string(machine));
    if (throttle != NULL) {
        return throttle;
    }
    t->throttles = alloc_resize(t->throttles, t->throttles_count + 1, sizeof *t->throttles);
    throttle = &t->throttles[t->throttles_count++];
    *throttle = (struct wake_throttle){0};
    copy_name(machine, throttle->machine);
    return throttle;
}

/* Returns true if other work waits for the state machine's next wake-up, so that a long series of
 * them is expected and needs a shorter pause. A state machine in maintenance is unavailable until
 * its last step, and the failover of locks waits for the expirations of kv. */
static bool is_urgent(const struct node *n, struct bytes machine, enum err outcome)
{
    return machines_is_in_maintenance(n->machines, machine) ||
           (outcome == ERR_OK && bytes_is(machine, "kv"));
}

/* Starts the pause that follows a wake command. The pause grows with the cost of the command. */
void machine_timers_applied(struct node *n, const struct machine_command *command, enum err err,
                            const struct errmsg *errmsg)
{
    struct machine_timers *t = &n->machine_timers;
    struct wake_throttle *throttle = find_throttle(t, command->machine);
    if (throttle == NULL || !bytes_equal(command->payload, bytes_of_string(wake_payload))) {
        return;
    }
    uint64_t now_us = node_now(n);
    if (is_urgent(n, command->machine, err)) {
        throttle->until_us =
            now_us + THROTTLE_US + machines_last_cost(n->machines) / URGENT_SPEEDUP;
        return;
    }
    const bool is_consecutive = now_us < throttle->until_us + THROTTLE_US;
    throttle->wakes = is_consecutive ? throttle->wakes + 1 : 0;
    if (throttle->wakes == CONSECUTIVE_WAKES_MAX) {
        log_warn(n->ports.log, "state machine requests wake-ups continuously; throttling",
                 log_text("machine", throttle->machine));
    }
    /* machine_errors_add() logs ERR_MACHINE_ERROR. */
    if (err != ERR_OK && err != ERR_MACHINE_ERROR && log_limit_allows(&t->rejected, now_us)) {
        log_warn(n->ports.log, "state machine rejected its wake command",
                 log_text("machine", throttle->machine), log_text("reason", errmsg->text));
    }
    throttle->until_us = now_us + THROTTLE_US + machines_last_cost(n->machines);
}

/* Returns true if the delay in_ms, which state machine i has requested, depends on the wall clock.
 * Finds out by asking again with another wall-clock time. */
static bool depends_on_wall_clock(struct node *n, size_t i, struct machine_position now,
                                  int64_t in_ms)
{
    struct errmsg ignored;
    int64_t other_ms;
    now.wall_ms = 0;
    return !machines_wake(n->machines, i, &now, &other_ms, &ignored) || other_ms != in_ms;
}

/* Reports an error of wake(), and adds a timer for the retry. */
static void record_failure(struct node *n, const struct machine_info *info, struct errmsg *errmsg)
{
    struct machine_timers *t = &n->machine_timers;
    machine_errors_add(n, bytes_of_string(info->name), errmsg);
    struct wake *retry = add_timer(t, info->name);
    retry->version = info->version;
    retry->failed = true;
    set_due_time(t, retry, node_now(n) + FAILED_US);
}

/* Calls wake() of state machine i, and adds a timer for the requested time or for the failure. */
static void poll_machine(struct node *n, size_t i, const struct machine_info *info)
{
    struct machine_timers *t = &n->machine_timers;
    struct errmsg errmsg;
    const struct machine_position now = {.index = n->apply.last_applied,
                                         .term = n->machine_timers.term,
                                         .cluster_time_ms = node_cluster_time_ms(n),
                                         .wall_ms = node_agreed_wall_ms(n, node_now(n))};
    int64_t in_ms;
    bool wanted = machines_wake(n->machines, i, &now, &in_ms, &errmsg);
    const bool has_raised_error = errmsg.text[0] != '\0';
    if (has_raised_error) {
        record_failure(n, info, &errmsg);
    }
    /* While the leader's wall clock is disputed, work that depends on it gets no timer until the
     * poll that follows the dispute. Work that goes by cluster time, such as the expiration of
     * leases, does not wait. */
    if (!wanted || (t->was_clock_disputed && depends_on_wall_clock(n, i, now, in_ms))) {
        return;
    }
    in_ms = in_ms < WAIT_MAX_MS ? in_ms : WAIT_MAX_MS;
    uint64_t due_us = node_now(n) + (in_ms > 0 ? (uint64_t)in_ms * 1000 : 0);
    const struct wake_throttle *throttle = find_throttle(t, bytes_of_string(info->name));
    if (throttle != NULL) {
        /* Other entries cause polls while the last wake command has yet to be applied. */
        due_us = max_u64(due_us, max_u64(throttle->until_us, throttle->proposed_us + THROTTLE_US));
    }
    set_due_time(t, add_timer(t, info->name), due_us);
}

/* Returns true if this node leads with a current state. After a crash in wake(), it polls no more,
 * because it would probably crash again. */
static bool can_poll(const struct node *n, raft_term term)
{
    return node_is_leader(n) && n->hook_events.ready_term == term && !n->apply.failed &&
           !guardian_page_has_wake_crash(n->ports.page);
}

void machine_timers_round(struct node *n)
{
    struct machine_timers *t = &n->machine_timers;
    raft_term term = raft_current_term(n->raft);
    if (!can_poll(n, term)) {
        clear_timers(t);
        t->term = 0;
        t->throttles_count = 0;
        return;
    }
    const bool is_clock_disputed = node_is_clock_disputed(n);
    if (t->term == term && t->polled_index == n->apply.last_applied &&
        t->was_clock_disputed == is_clock_disputed) {
        return;
    }
    t->was_clock_disputed = is_clock_disputed;
    if (t->term == term) {
        invalidate_timers(t, node_now(n));
    } else {
        clear_timers(t);
    }
    t->term = term;
    t->polled_index = n->apply.last_applied;
    struct machine_info info;
    guardian_page_set_work(n, GUARDIAN_WORK_WAKE);
    for (size_t i = 0; machines_list(n->machines, i, &info); i++) {
        if (!has_failed(t, &info)) {
            poll_machine(n, i, &info);
        }
    }
    guardian_page_set_work(n, GUARDIAN_WORK_NONE);
    if (t->earliest_us != UINT64_MAX || sessions_have_expirations(&n->sessions)) {
        t->record_us = node_now(n) + RECORD_US;
    }
}

static void propose_wake(struct node *n, const char *machine)
{
    ensure_throttle(&n->machine_timers, machine)->proposed_us = node_now(n);
    const struct proposal q = {
        .kind = ENTRY_COMMAND,
        .machine = bytes_of_string(machine),
        .payload = {bytes_of_string(wake_payload)},
        .timeout_us = RETRY_US,
    };
    proposals_add(n, &q);
}

raft_index machine_timers_record_time(struct node *n)
{
    struct machine_timers *t = &n->machine_timers;
    if (t->record_us == UINT64_MAX) {
        return 0;
    }
    struct raft_pos at;
    const enum err err = batch_propose_time(n, &at);
    t->record_us = node_now(n) + (err == ERR_OK ? RECORD_US : RETRY_US);
    return err == ERR_OK ? at.index : 0;
}

void machine_timers_tick(struct node *n, uint64_t now_us)
{
    struct machine_timers *t = &n->machine_timers;
    if (now_us >= t->record_us) {
        machine_timers_record_time(n);
    }
    if (now_us < t->earliest_us) {
        return;
    }
    t->earliest_us = UINT64_MAX;
    for (size_t i = 0; i < t->count; i++) {
        struct wake *wake = &t->list[i];
        if (now_us >= wake->due_us) {
            /* This includes a state machine whose wake() has failed. Applying the command causes
             * the poll that retries the function. */
            propose_wake(n, wake->machine);
            wake->failed = false;
            wake->due_us = now_us + RETRY_US;
        }
        t->earliest_us = min_u64(t->earliest_us, wake->due_us);
    }
}

uint64_t machine_timers_deadline(const struct node *n)
{
    const struct machine_timers *t = &n->machine_timers;
    return min_u64(t->earliest_us, t->record_us);
}
