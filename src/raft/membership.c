/* Single-server membership changes (thesis §4). A configuration takes effect when it is appended,
 * so the previous configuration is kept until the new one commits. */
#include "raft/raft_internal.h"

#include "base/alloc.h"

enum { CAPACITY_MIN = 4 };

/* ---- Member sets ----------------------------------------------------------------------------- */

static const struct raft_member *find_member(const struct raft_members *m, raft_id id)
{
    for (uint32_t i = 0; i < m->count; i++) {
        if (m->at[i].id == id) {
            return &m->at[i];
        }
    }
    return NULL;
}

static uint32_t count_voters(const struct raft_members *m)
{
    uint32_t voters = 0;
    for (uint32_t i = 0; i < m->count; i++) {
        voters += m->at[i].voter;
    }
    return voters;
}

bool membership_valid(const struct raft_members *m)
{
    if (m->count > RAFT_MEMBERS_MAX) {
        return false;
    }
    for (uint32_t i = 0; i < m->count; i++) {
        /* find_member() returns the first match, so it returns another element for a duplicate
         * ID. */
        if (m->at[i].id == 0 || find_member(m, m->at[i].id) != &m->at[i]) {
            return false;
        }
    }
    return true;
}

/* Returns the number of members added, removed or changed. */
static uint32_t count_changes(const struct raft_members *from, const struct raft_members *to)
{
    uint32_t changes = 0;
    for (uint32_t i = 0; i < from->count; i++) {
        const struct raft_member *kept = find_member(to, from->at[i].id);
        if (kept == NULL || kept->voter != from->at[i].voter) {
            changes++;
        }
    }
    for (uint32_t i = 0; i < to->count; i++) {
        if (find_member(from, to->at[i].id) == NULL) {
            changes++;
        }
    }
    return changes;
}

uint32_t membership_voters(const struct raft *r)
{
    return count_voters(raft_current_members(r));
}

/* ---- Current configuration ------------------------------------------------------------------- */

bool membership_can_campaign(const struct raft *r)
{
    for (uint32_t i = 0; i < r->configs_count; i++) {
        const struct raft_member *self = find_member(&r->configs[i].members, r->options.self);
        if (self != NULL && self->voter) {
            return true;
        }
    }
    return false;
}

/* Switches between follower and learner to match the configuration. Other roles are unaffected. */
static void update_role(struct raft *r)
{
    if (r->role == RAFT_FOLLOWER || r->role == RAFT_LEARNER) {
        raft_set_role(r, membership_can_campaign(r) ? RAFT_FOLLOWER : RAFT_LEARNER);
    }
}

/* Rebuilds the peer table, preserving the state of existing peers. */
static void apply_config(struct raft *r)
{
    const struct raft_members *now = raft_current_members(r);
    struct peer peers[RAFT_MEMBERS_MAX];
    uint32_t count = 0;
    r->self_voter = false;
    for (uint32_t i = 0; i < now->count; i++) {
        const struct raft_member *member = &now->at[i];
        if (member->id == r->options.self) {
            r->self_voter = member->voter;
            continue;
        }
        const struct peer *known = raft_peer(r, member->id);
        struct peer *peer = &peers[count++];
        if (known != NULL) {
            *peer = *known;
        } else {
            /* Start probing at the entry that adds the peer. */
            *peer = (struct peer){.id = member->id, .last_contact_us = r->now_us};
            progress_init(&peer->progress, r->trail.last > 0 ? r->trail.last : 1);
        }
        peer->voter = member->voter;
    }
    for (uint32_t i = 0; i < count; i++) {
        r->peers[i] = peers[i];
    }
    r->peers_count = count;
    update_role(r);
}

static void push_config(struct raft *r, raft_index index, const struct raft_members *m)
{
    ARRAY_MAKE_ROOM(r->configs, r->configs_count, r->configs_capacity, CAPACITY_MIN);
    r->configs[r->configs_count++] = (struct raft_config){.index = index, .members = *m};
}

/* Replaces all configurations with a committed one. */
void membership_init(struct raft *r, const struct raft_members *m, raft_index index)
{
    r->configs_count = 0;
    push_config(r, index, m);
    apply_config(r);
}

void membership_append(struct raft *r, raft_index index, const struct raft_members *m)
{
    ASSERT(index > r->configs[r->configs_count - 1].index);
    push_config(r, index, m);
    apply_config(r);
}

/* Discards the configurations at or after index `from`. The first one is committed, and remains. */
void membership_truncate(struct raft *r, raft_index from)
{
    uint32_t count = r->configs_count;
    while (count > 1 && r->configs[count - 1].index >= from) {
        count--;
    }
    if (count != r->configs_count) {
        r->configs_count = count;
        apply_config(r);
    }
}

/* Discards the configurations that precede the latest committed one. A follower whose removal or
 * demotion has now committed becomes a learner. */
void membership_committed(struct raft *r)
{
    uint32_t superseded = 0;
    while (superseded + 1 < r->configs_count &&
           r->configs[superseded + 1].index <= r->commit_index) {
        superseded++;
    }
    if (superseded == 0) {
        return;
    }
    r->configs_count -= superseded;
    for (uint32_t i = 0; i < r->configs_count; i++) {
        r->configs[i] = r->configs[i + superseded];
    }
    update_role(r);
}

/* ---- Change validation ----------------------------------------------------------------------- */

/* Returns true if the change promotes a lagging learner, which would delay commits. */
static bool promotes_lagging_learner(const struct raft *r, const struct raft_members *to)
{
    for (uint32_t i = 0; i < r->peers_count; i++) {
        const struct peer *peer = &r->peers[i];
        const struct raft_member *after = find_member(to, peer->id);
        bool is_promoted = !peer->voter && after != NULL && after->voter;
        bool is_lagging = peer->progress.mode != RAFT_REPLICATE ||
                          peer->progress.match + r->options.window_entries < r->trail.last;
        if (is_promoted && is_lagging) {
            return true;
        }
    }
    return false;
}

enum err membership_check(const struct raft *r, const struct raft_members *to)
{
    /* With at most one change, every old majority overlaps every new majority (thesis §4.1). */
    if (!membership_valid(to) || count_voters(to) == 0 ||
        count_changes(raft_current_members(r), to) > 1) {
        return ERR_INVALID;
    }
    if (r->configs_count > 1) {
        return ERR_CONFLICT; /* The last change is not committed. */
    }
    /* Until an entry from this term commits, a previous leader's change could override this one
     * using a disjoint quorum. */
    if (r->commit_index < r->lead.noop_index || promotes_lagging_learner(r, to)) {
        return ERR_BUSY;
    }
    return ERR_OK;
}
