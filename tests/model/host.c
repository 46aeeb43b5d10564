#include "host.h"

#include <inttypes.h>
#include <stdlib.h>

#include "base/min.h"

void require_room(bool has_room)
{
    if (!has_room) {
        fprintf(stderr,
                "raft_model: the search exceeds an array of the model; lower the budgets\n");
        exit(2);
    }
}

uint8_t members_to_mask(const struct raft_members *members)
{
    uint8_t voters = 0;
    for (uint32_t i = 0; i < members->count; i++) {
        if (members->at[i].voter) {
            voters |= (uint8_t)(1 << (members->at[i].id - 1));
        }
    }
    return voters;
}

struct raft_members members_from_mask(uint32_t voters)
{
    struct raft_members members = {0};
    for (raft_id id = 1; id <= bounds.nodes; id++) {
        const bool is_voter = mask_has(voters, id);
        if (is_voter || bounds.learners) {
            members.at[members.count++] = (struct raft_member){.id = id, .voter = is_voter};
        }
    }
    return members;
}

/* Returns the contents that the disk will have after all pending writes. */
static const struct disk *latest_disk(const struct host *h)
{
    return h->pending_count > 0 ? &h->pending[h->pending_count - 1] : &h->disk;
}

const struct entries *host_log(const struct host *h)
{
    return &latest_disk(h)->log;
}

/* ---- Starting -------------------------------------------------------------------------------- */

/* The durations of the other timers do not matter, because actions fire them. All entries have the
 * size 0, so no limit on bytes is ever reached. */
struct raft_options host_options(const struct host *h)
{
    return (struct raft_options){
        .self = h->id,
        .election_min_us = h->timeout_us,
        .election_max_us = h->timeout_us,
        .heartbeat_us = h->timeout_us,
        .lease_us = bounds.leases ? h->timeout_us : 0,
        .drift_permille = DRIFT_PERMILLE,
        .window_entries = LOG_MAX,
        .window_bytes = 1,
        .append_entries_max = bounds.batch,
        .append_bytes_max = 1,
        .uncommitted_bytes_max = 1,
        .transfer_timeout_us = h->timeout_us,
        .commit_delay_us = h->timeout_us,
        .prevote = bounds.prevote,
        .fast_failover = true,
    };
}

static void restore_log(struct host *h)
{
    for (uint64_t i = 0; i < h->disk.log.count; i++) {
        const struct log_entry *stored = &h->disk.log.at[i];
        const struct raft_entry entry = {.term = stored->term, .is_config = stored->voters != 0};
        const struct raft_members members = members_from_mask(stored->voters);
        raft_restore(h->core, entry, entry.is_config ? &members : NULL);
    }
}

/* Returns the duration that the quiet period after a reboot has to cover. */
static uint64_t load_record(struct host *h)
{
    const bool is_damaged = mask_has(bounds.damaged, h->id);
    if (is_damaged || mask_has(bounds.expired, h->id)) {
        h->recorded_us = 0;
    }
    return is_damaged ? RAFT_LEASE_MAX_US : h->recorded_us;
}

void host_restart(struct host *h, bool is_reboot)
{
    const bool is_short = mask_has(h->process == 0 ? bounds.raised : bounds.lowered, h->id);
    h->timeout_us = is_short ? ELECTION_TIMEOUT_US * 3 / 10 : ELECTION_TIMEOUT_US;
    h->process++;
    h->working_until_us = 0; /* Work does not outlive its process. */
    h->pending_count = 0;
    h->recording_us = 0;
    if (is_reboot) {
        /* The origins differ, so that a time means nothing on another host. */
        h->now_us = 1000 + (bounds.nodes - h->id) * ELECTION_TIMEOUT_US / 2;
        h->promise = (struct raft_promise){0};
        h->quiet_until_us = 0;
    }
    const struct entries *log = &h->disk.log;
    const struct raft_options options = host_options(h);
    struct raft_boot boot = {
        .now_us = h->now_us,
        .term = h->disk.term,
        .vote = h->disk.vote,
        .members = members_from_mask(bounds.voters),
        .promise = h->promise,
        .cluster_time_us = log->count > 0 ? log->at[log->count - 1].cluster_time_us : 0,
    };
    if (!raft_may_have_promised(&boot)) {
        h->recorded_us = options.lease_us;
    } else if (is_reboot) {
        h->quiet_until_us = h->now_us + raft_quiet_period_us(&options, load_record(h));
    }
    boot.recorded_us = h->recorded_us;
    boot.quiet_until_us = h->quiet_until_us;
    raft_free(h->core);
    h->core = raft_new(&options, &boot);
    restore_log(h);
}

void host_init(struct host *h, raft_id id)
{
    *h = (struct host){.id = id};
    host_restart(h, true);
}

void host_close(struct host *h)
{
    raft_free(h->core);
    *h = (struct host){0};
}

/* ---- Effects --------------------------------------------------------------------------------- */

/* Returns the entry that a leader creates for this event: a proposal, or else its no-op. */
static struct log_entry create_entry(const struct host *h, const struct raft_event *event)
{
    const bool is_config = event->type == RAFT_EVENT_PROPOSE && event->propose.config != NULL;
    const uint64_t cluster_time_us = raft_cluster_time_us(h->core, h->now_us);
    require_room(cluster_time_us <= UINT32_MAX);
    return (struct log_entry){
        .term = (uint8_t)raft_current_term(h->core),
        .voters = is_config ? members_to_mask(event->propose.config) : 0,
        .tick = (uint16_t)h->tick,
        .cluster_time_us = (uint32_t)cluster_time_us,
    };
}

static void queue_write(struct host *h, const struct raft_event *event,
                        const struct entries *received, const struct raft_effects *effects)
{
    struct disk next = *latest_disk(h);
    if (effects->persist.hard_state) {
        next.term = effects->persist.term;
        next.vote = effects->persist.vote;
    }
    struct entries *log = &next.log;
    while (effects->persist.truncate_from != 0 && log->count >= effects->persist.truncate_from) {
        log->at[--log->count] = (struct log_entry){0};
    }
    for (raft_index index = effects->persist.lo; index < effects->persist.hi; index++) {
        require_room(log->count < LOG_MAX);
        if (received != NULL) {
            const raft_index first = event->receive.message->append.prev.index + 1;
            log->at[log->count++] = received->at[index - first];
        } else {
            log->at[log->count++] = create_entry(h, event);
        }
    }
    require_room(next.term < TERMS_MAX && h->pending_count < WRITES_MAX);
    h->pending[h->pending_count++] = next;
}

struct packet *output_add_packet(struct output *out)
{
    require_room(out->sent_count < SENT_MAX);
    struct packet *packet = &out->sent[out->sent_count++];
    *packet = (struct packet){0};
    return packet;
}

static void send_message(struct host *h, const struct raft_message *m, struct output *out)
{
    struct packet *packet = output_add_packet(out);
    packet->message = *m;
    if (m->type == RAFT_MESSAGE_APPEND) {
        packet->process = h->process;
        packet->entries.count = m->append.count;
        memcpy(packet->entries.at, host_log(h)->at + m->append.prev.index,
               m->append.count * sizeof(struct log_entry));
    } else if (m->type == RAFT_MESSAGE_TIMEOUT_NOW) {
        h->working_until_us = 0; /* The node stops leader-only work before a transfer. */
    }
}

static void narrate_event(const struct host *h, const struct raft_event *event, struct buffer *out)
{
    buffer_add_format(out, "       n%" PRIu64 ": ", h->id);
    raft_describe_event(event, out);
    buffer_add_u8(out, '\n');
}

static void narrate_effects(const struct raft_effects *effects, struct buffer *out)
{
    struct buffer line = {0};
    raft_describe_effects(effects, &line);
    buffer_text(&line);
    char *rest = (char *)line.data;
    for (char *effect; (effect = strsep(&rest, ";")) != NULL;) {
        buffer_add_format(out, "           %s\n", effect + strspn(effect, " "));
    }
    buffer_close(&line);
}

bool host_turn(struct host *h, struct raft_event event, const struct entries *entries,
               struct output *out)
{
    event.now_us = h->now_us;
    if (out->narration != NULL) {
        narrate_event(h, &event, out->narration);
    }
    struct raft_effects effects;
    raft_step(h->core, &event, &effects);
    if (out->narration != NULL) {
        narrate_effects(&effects, out->narration);
    }
    raft_check(h->core);

    if (effects.record_us != 0) {
        h->recording_us = effects.record_us;
    }
    if (effects.persist.write_seq != 0) {
        queue_write(h, &event, entries, &effects);
    }
    if (effects.promise != NULL) {
        h->promise = *effects.promise;
        h->quiet_until_us = 0;
    }
    for (uint32_t i = 0; i < effects.messages_count; i++) {
        send_message(h, &effects.messages[i], out);
    }
    for (uint32_t i = 0; i < effects.reads_count; i++) {
        require_room(out->reads_count < SENT_MAX);
        out->reads[out->reads_count++] = effects.reads[i];
    }
    /* A program runs until the latest expiration that it was given, even if its node steps down
     * and is then suspended. */
    h->working_until_us = max_u64(h->working_until_us, raft_lease_until(h->core));
    return effects.result == ERR_OK;
}
