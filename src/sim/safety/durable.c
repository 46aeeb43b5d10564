/* Durability invariants.
 *
 * A write can be durable only after a disk job that started after the request has completed with a
 * successful sync. This bound is independent of the Raft core and the store, so bugs there cannot
 * mask a violation. Announced terms, votes and acknowledged entries must also survive every
 * restart. */
#include <string.h>

#include "base/alloc.h"
#include "sim/safety/internal.h"

void safety_durable_started(struct safety *s, uint32_t host)
{
    struct host_model *h = &s->hosts[host];
    raft_status(node_raft(h->node), &s->status);
    const struct raft_status *found = &s->status;
    h->writes_count = 0;
    h->durable_term = found->term;
    h->durable_vote = found->vote;
    h->durable_index = found->last.index;
    if (found->term < h->promised_term) {
        safety_fail(s, host, "promises survive",
                    "sent messages in term %llu but restarted in term %llu",
                    (unsigned long long)h->promised_term, (unsigned long long)found->term);
    }
    const uint64_t *vote =
        pair_map_get(&s->votes, (struct pair_key){.a = s->options.ids[host], .b = found->term});
    if (vote != NULL && *vote != found->vote) {
        safety_fail(s, host, "promises survive",
                    "in term %llu, voted for %016llx but recovered a vote for %016llx",
                    (unsigned long long)found->term, (unsigned long long)*vote,
                    (unsigned long long)found->vote);
    }
    if (h->promised_index > 0 && safety_log_hash(s, host, h->promised_index) != h->promised_hash) {
        safety_fail(s, host, "promises survive",
                    "entries acknowledged up to %llu were lost or changed",
                    (unsigned long long)h->promised_index);
    }
}

/* Discards durability state for indexes >= from. */
static void forget_truncated(struct safety *s, uint32_t host, raft_index from)
{
    struct host_model *h = &s->hosts[host];
    if (h->durable_index >= from) {
        h->durable_index = from - 1;
    }
    if (h->promised_index >= from) {
        h->promised_index = from - 1;
        h->promised_hash = safety_log_hash(s, host, from - 1);
    }
}

void safety_durable_replaced(struct safety *s, uint32_t host, raft_index last)
{
    struct host_model *h = &s->hosts[host];
    h->durable_index = last;
    h->promised_index = last;
    h->promised_hash = safety_log_hash(s, host, last);
}

void safety_durable_record_write(struct safety *s, uint32_t host,
                                 const struct raft_effects *effects)
{
    struct host_model *h = &s->hosts[host];
    if (effects->persist.truncate_from != 0) {
        forget_truncated(s, host, effects->persist.truncate_from);
    }
    ARRAY_MAKE_ROOM(h->writes, h->writes_count, h->writes_capacity, 64);
    h->writes[h->writes_count++] = (struct pending_write){
        .jobs_started = sim_process_executor(s->options.all[host])->started,
        .hard_state = effects->persist.hard_state,
        .term = effects->persist.term,
        .vote = effects->persist.vote,
        .truncate_from = effects->persist.truncate_from,
        .lo = effects->persist.lo,
        .hi = effects->persist.hi,
    };
}

void safety_durable_synced(struct safety *s, uint32_t host, uint64_t ordinal)
{
    struct host_model *h = &s->hosts[host];
    size_t done = 0;
    while (done < h->writes_count && h->writes[done].jobs_started < ordinal) {
        const struct pending_write *w = &h->writes[done++];
        if (w->hard_state) {
            h->durable_term = w->term;
            h->durable_vote = w->vote;
        }
        if (w->hi > w->lo) {
            h->durable_index = w->hi - 1;
        }
        /* Exclude entries truncated by a later write. */
        for (size_t later = done; later < h->writes_count; later++) {
            raft_index from = h->writes[later].truncate_from;
            if (from != 0 && h->durable_index >= from) {
                h->durable_index = from - 1;
            }
        }
    }
    if (done > 0) {
        memmove(h->writes, h->writes + done, (h->writes_count - done) * sizeof *h->writes);
        h->writes_count -= done;
    }
}

/* Checks that the term of an outgoing message is durable, and records it as promised. */
static void announce_term(struct safety *s, uint32_t host, const struct raft_message *m)
{
    struct host_model *h = &s->hosts[host];
    if (m->term > h->durable_term) {
        safety_fail(s, host, "persist before send",
                    "sent %s in term %llu, but the durable term is at most %llu",
                    raft_message_name(m->type), (unsigned long long)m->term,
                    (unsigned long long)h->durable_term);
    }
    if (m->term > h->promised_term) {
        h->promised_term = m->term;
    }
}

static void check_vote_is_durable(struct safety *s, uint32_t host, const struct raft_message *m)
{
    const struct host_model *h = &s->hosts[host];
    raft_id vote = 0;
    if (m->type == RAFT_MESSAGE_VOTE) {
        vote = s->options.ids[host];
    } else if (m->type == RAFT_MESSAGE_VOTE_REPLY && m->vote_reply.granted) {
        vote = m->to;
    }
    /* Once a later term is durable, the vote of the message's term is no longer stored. */
    if (vote != 0 && m->term == h->durable_term && h->durable_vote != vote) {
        safety_fail(s, host, "persist before send",
                    "sent a vote for %016llx in term %llu, but the durable vote is for %016llx",
                    (unsigned long long)vote, (unsigned long long)m->term,
                    (unsigned long long)h->durable_vote);
    }
}

/* Checks that the log is durable up to an acknowledged index, and records it as promised. */
static void announce_match(struct safety *s, uint32_t host, raft_index match)
{
    struct host_model *h = &s->hosts[host];
    if (match > h->durable_index) {
        safety_fail(s, host, "persist before send",
                    "acknowledged index %llu, but the durable index is at most %llu",
                    (unsigned long long)match, (unsigned long long)h->durable_index);
    }
    if (match > h->promised_index) {
        h->promised_index = match;
        h->promised_hash = safety_log_hash(s, host, match);
    }
}

void safety_durable_check_message(struct safety *s, uint32_t host, const struct raft_message *m)
{
    announce_term(s, host, m);
    check_vote_is_durable(s, host, m);
    if (m->type == RAFT_MESSAGE_APPEND_REPLY && !m->append_reply.rejected) {
        announce_match(s, host, m->append_reply.match);
    } else if (m->type == RAFT_MESSAGE_INSTALL_SNAPSHOT_REPLY &&
               m->install_snapshot_reply.installed) {
        announce_match(s, host, m->install_snapshot_reply.last.index);
    }
}

bool safety_durable_on_majority(const struct safety *s, uint32_t voters, raft_index index,
                                uint64_t hash)
{
    uint32_t holders = 0, all = 0;
    for (uint32_t i = 0; i < s->options.hosts; i++) {
        if ((voters >> i & 1) != 0) {
            const struct host_model *h = &s->hosts[i];
            all++;
            if (h->durable_index >= index && safety_log_hash(s, i, index) == hash) {
                holders++;
            }
        }
    }
    return holders * 2 > all;
}
