#include "wire/membership.h"

#include <ctype.h>
#include <endian.h>
#include <string.h>

#include <xxhash.h>

#include "base/assert.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    MEMBERSHIP_VERSION = 3,
    MEMBERSHIP_FIELDS = 4,
    MEMBER_FIELDS = 7,
    INVITATION_FIELDS = 6,
    REMOVED_FIELDS = 3,
    ROSTER_FIELDS = 3,
    JOIN_DATA_FIELDS = 3,
};
enum vote { VOTE_NONE, VOTE_LATER, VOTE_NOW };

/* Stands for an absent key or token. */
static const uint8_t no_hash[MEMBER_KEY_BYTES];

/* ---- encoding ------------------------------------------------------------------------------- */

/* An absent hash is encoded as empty. */
static void write_hash(struct buffer *out, const uint8_t hash[MEMBER_KEY_BYTES])
{
    write_bin(out,
              bytes_of(hash, memcmp(hash, no_hash, sizeof no_hash) == 0 ? 0 : MEMBER_KEY_BYTES));
}

static enum vote get_vote(const struct membership_member *member)
{
    if (member->voter) {
        return VOTE_NOW;
    }
    return member->will_vote ? VOTE_LATER : VOTE_NONE;
}

static void write_member(struct buffer *out, const struct membership_member *member)
{
    write_array(out, MEMBER_FIELDS);
    write_u64(out, member->id);
    write_text(out, member->name);
    write_text(out, member->address);
    write_u64(out, member->address_version);
    write_u64(out, get_vote(member));
    write_hash(out, member->key);
    write_hash(out, member->token);
}

static void write_invitation(struct buffer *out, const struct membership_invitation *invitation)
{
    write_array(out, INVITATION_FIELDS);
    write_text(out, invitation->name);
    write_text(out, invitation->address);
    write_bool(out, invitation->will_vote);
    write_hash(out, invitation->token);
    write_u64(out, invitation->uses);
    write_i64(out, invitation->expires_ms);
}

void membership_encode(const struct membership *m, struct buffer *out)
{
    ASSERT(m->count + m->invited_count <= RAFT_MEMBERS_MAX);
    ASSERT(m->removed_count <= MEMBERSHIP_REMOVED_MAX);
    write_array(out, MEMBERSHIP_FIELDS);
    write_u64(out, MEMBERSHIP_VERSION);
    write_array(out, m->count);
    for (uint32_t i = 0; i < m->count; i++) {
        write_member(out, &m->at[i]);
    }
    write_array(out, m->invited_count);
    for (uint32_t i = 0; i < m->invited_count; i++) {
        write_invitation(out, &m->invited[i]);
    }
    write_array(out, m->removed_count);
    for (uint32_t i = 0; i < m->removed_count; i++) {
        write_array(out, REMOVED_FIELDS);
        write_u64(out, m->removed[i].id);
        write_u64(out, m->removed[i].name);
        write_u64(out, m->removed[i].key);
    }
}

/* ---- decoding ------------------------------------------------------------------------------- */

/* Leaves out unchanged if the hash is empty, so out must be zeroed. */
static void read_hash(struct reader *r, uint8_t out[MEMBER_KEY_BYTES])
{
    struct bytes hash = read_bin(r, MEMBER_KEY_BYTES);
    if (hash.size == MEMBER_KEY_BYTES) {
        memcpy(out, hash.data, MEMBER_KEY_BYTES);
    } else if (hash.size != 0) {
        reader_fail(r, ERR_INVALID);
    }
}

static void read_member(struct reader *r, struct membership_member *out)
{
    read_array_of(r, MEMBER_FIELDS);
    out->id = read_u64(r);
    read_text(r, out->name, sizeof out->name);
    read_text(r, out->address, sizeof out->address);
    out->address_version = read_u64(r);
    uint32_t vote = read_u32_max(r, VOTE_NOW);
    out->voter = vote == VOTE_NOW;
    out->will_vote = vote == VOTE_LATER;
    read_hash(r, out->key);
    read_hash(r, out->token);
}

/* Returns true if the member has an ID and a name, and m contains neither. */
static bool is_new_member(const struct membership *m, const struct membership_member *member)
{
    return member->id != 0 && member->name[0] != 0 && membership_find(m, member->id) == NULL &&
           membership_find_name(m, member->name) == NULL;
}

/* A member is counted only after the check, so that it is compared only with earlier ones.
 * read_invitations() does the same. */
static void read_members(struct reader *r, struct membership *out)
{
    uint32_t count = read_array(r);
    if (count > RAFT_MEMBERS_MAX) {
        reader_fail(r, ERR_INVALID);
    }
    for (uint32_t i = 0; i < count && r->err == ERR_OK; i++) {
        struct membership_member *member = &out->at[i];
        read_member(r, member);
        if (r->err == ERR_OK && !is_new_member(out, member)) {
            reader_fail(r, ERR_INVALID);
        }
        out->count = i + 1;
    }
}

static void read_invitation(struct reader *r, struct membership_invitation *out)
{
    read_array_of(r, INVITATION_FIELDS);
    read_text(r, out->name, sizeof out->name);
    read_text(r, out->address, sizeof out->address);
    out->will_vote = read_bool(r);
    read_hash(r, out->token);
    out->uses = read_u32_max(r, UINT32_MAX);
    out->expires_ms = read_i64(r);
}

/* Returns true if the name is not empty, and no member or invitation has it. */
static bool is_unused_name(const struct membership *m, const char *name)
{
    return name[0] != 0 && membership_find_name(m, name) == NULL &&
           membership_find_invitation(m, name) == NULL;
}

static void read_invitations(struct reader *r, struct membership *out)
{
    uint32_t count = read_array(r);
    if (count > RAFT_MEMBERS_MAX - out->count) {
        reader_fail(r, ERR_INVALID);
    }
    for (uint32_t i = 0; i < count && r->err == ERR_OK; i++) {
        struct membership_invitation *invited = &out->invited[i];
        read_invitation(r, invited);
        if (r->err == ERR_OK && !is_unused_name(out, invited->name)) {
            reader_fail(r, ERR_INVALID);
        }
        out->invited_count = i + 1;
    }
}

/* Returns true if the ID is not 0, and no current or removed member has it. */
static bool is_unused_id(const struct membership *m, raft_id id)
{
    return id != 0 && membership_find(m, id) == NULL && !membership_was_removed(m, id);
}

static void read_removed(struct reader *r, struct membership *out)
{
    uint32_t count = read_array(r);
    if (count > MEMBERSHIP_REMOVED_MAX) {
        reader_fail(r, ERR_INVALID);
    }
    for (uint32_t i = 0; i < count && r->err == ERR_OK; i++) {
        read_array_of(r, REMOVED_FIELDS);
        struct membership_removed removed;
        removed.id = read_u64(r);
        removed.name = read_u64(r);
        removed.key = read_u64(r);
        if (r->err == ERR_OK && !is_unused_id(out, removed.id)) {
            reader_fail(r, ERR_INVALID);
        }
        out->removed[out->removed_count++] = removed;
    }
}

enum err membership_decode(struct bytes payload, struct membership *out)
{
    struct reader r = reader_of(payload);
    *out = (struct membership){0};
    uint32_t fields = read_array(&r);
    uint64_t version = read_u64(&r);
    /* The version is checked first, because another version may have another number of fields. */
    if (r.err == ERR_OK && version != MEMBERSHIP_VERSION) {
        return ERR_VERSION;
    }
    if (fields != MEMBERSHIP_FIELDS) {
        reader_fail(&r, ERR_INVALID);
    }
    read_members(&r, out);
    read_invitations(&r, out);
    read_removed(&r, out);
    enum err e = reader_end(&r);
    if (e != ERR_OK) {
        *out = (struct membership){0};
    }
    return e;
}

/* ---- Bootstrap data -------------------------------------------------------------------------- */

void roster_encode(const struct roster *roster, struct buffer *out)
{
    write_array(out, ROSTER_FIELDS);
    write_u64(out, roster->pos.term);
    write_u64(out, roster->pos.index);
    membership_encode(&roster->members, out);
}

enum err roster_decode(struct bytes encoded, struct roster *out)
{
    struct reader r = reader_of(encoded);
    read_array_of(&r, ROSTER_FIELDS);
    out->pos.term = read_u64(&r);
    out->pos.index = read_u64(&r);
    struct bytes members = read_raw(&r);
    enum err e = reader_end(&r);
    if (e != ERR_OK) {
        return e;
    }
    return membership_decode(members, &out->members);
}

void join_data_encode(const struct join_data *data, struct buffer *out)
{
    write_array(out, JOIN_DATA_FIELDS);
    write_u64(out, data->cluster_id);
    write_raw(out, data->initial_members);
    write_raw(out, data->roster);
}

enum err join_data_decode(struct bytes encoded, struct join_data *out)
{
    struct reader r = reader_of(encoded);
    struct roster scratch;
    read_array_of(&r, JOIN_DATA_FIELDS);
    out->cluster_id = read_u64(&r);
    out->initial_members = read_raw(&r);
    out->roster = read_raw(&r);
    enum err e = reader_end(&r);
    if (e != ERR_OK) {
        return e;
    }
    e = membership_decode(out->initial_members, &scratch.members);
    if (e != ERR_OK) {
        return e;
    }
    e = roster_decode(out->roster, &scratch);
    if (e != ERR_OK) {
        return e;
    }
    return out->cluster_id != 0 ? ERR_OK : ERR_INVALID;
}

/* ---- Checks and lookups ---------------------------------------------------------------------- */

enum err membership_check_name(const char *name, struct errmsg *errmsg)
{
    size_t size = strlen(name), good = 0;
    while (good < size &&
           (isalnum((unsigned char)name[good]) || strchr("_-.", name[good]) != NULL)) {
        good++;
    }
    if (size == 0 || size > MEMBER_NAME_MAX || good != size) {
        return err_format(errmsg, ERR_INVALID,
                          "a name must consist of 1 to %d letters, digits, '_', '-' or '.'",
                          MEMBER_NAME_MAX);
    }
    return ERR_OK;
}

uint32_t membership_count_voters(const struct membership *m)
{
    uint32_t voters = 0;
    for (uint32_t i = 0; i < m->count; i++) {
        voters += m->at[i].voter;
    }
    return voters;
}

void membership_to_raft(const struct membership *m, struct raft_members *out)
{
    out->count = m->count;
    for (uint32_t i = 0; i < m->count; i++) {
        out->at[i] = (struct raft_member){.id = m->at[i].id, .voter = m->at[i].voter};
    }
}

bool membership_has_key(const struct membership_member *m, const uint8_t *key)
{
    return memcmp(m->key, key != NULL ? key : no_hash, sizeof m->key) == 0;
}

const struct membership_member *membership_find(const struct membership *m, raft_id id)
{
    for (uint32_t i = 0; i < m->count; i++) {
        if (m->at[i].id == id) {
            return &m->at[i];
        }
    }
    return NULL;
}

const struct membership_member *membership_find_name(const struct membership *m, const char *name)
{
    for (uint32_t i = 0; i < m->count; i++) {
        if (strcmp(m->at[i].name, name) == 0) {
            return &m->at[i];
        }
    }
    return NULL;
}

const struct membership_invitation *membership_find_invitation(const struct membership *m,
                                                               const char *name)
{
    for (uint32_t i = 0; i < m->invited_count; i++) {
        if (strcmp(m->invited[i].name, name) == 0) {
            return &m->invited[i];
        }
    }
    return NULL;
}

const struct membership_invitation *membership_find_token(const struct membership *m,
                                                          const uint8_t hash[MEMBER_KEY_BYTES])
{
    /* Neither loop ends early, so that the time does not reveal how much of a token matches. */
    const struct membership_invitation *found = NULL;
    for (uint32_t i = 0; i < m->invited_count; i++) {
        uint8_t differs = 0;
        for (size_t at = 0; at < MEMBER_KEY_BYTES; at++) {
            differs |= (uint8_t)(m->invited[i].token[at] ^ hash[at]);
        }
        found = differs == 0 ? &m->invited[i] : found;
    }
    /* A hash of zeros must not match an invitation that has no token. */
    return found != NULL && membership_has_token(found) ? found : NULL;
}

bool membership_has_token(const struct membership_invitation *invitation)
{
    return memcmp(invitation->token, no_hash, sizeof no_hash) != 0;
}

bool membership_was_removed(const struct membership *m, raft_id id)
{
    for (uint32_t i = 0; i < m->removed_count; i++) {
        if (m->removed[i].id == id) {
            return true;
        }
    }
    return false;
}

static uint64_t key_fingerprint(const uint8_t key[MEMBER_KEY_BYTES])
{
    uint64_t prefix;
    memcpy(&prefix, key, sizeof prefix);
    return be64toh(prefix);
}

bool membership_key_was_removed(const struct membership *m, const uint8_t key[MEMBER_KEY_BYTES])
{
    uint64_t fingerprint = key_fingerprint(key);
    if (fingerprint == 0) {
        return false; /* There is no key. */
    }
    for (uint32_t i = 0; i < m->removed_count; i++) {
        if (m->removed[i].key == fingerprint) {
            return true;
        }
    }
    return false;
}

static uint64_t hash_name(const char *name)
{
    return XXH3_64bits(name, strlen(name));
}

bool membership_name_was_removed(const struct membership *m, const char *name)
{
    for (uint32_t i = 0; i < m->removed_count; i++) {
        if (m->removed[i].name == hash_name(name)) {
            return true;
        }
    }
    return false;
}

/* ---- Updates --------------------------------------------------------------------------------- */

void membership_set_key(struct membership_member *m, const uint8_t *key)
{
    memcpy(m->key, key != NULL ? key : no_hash, sizeof m->key);
}

void membership_record_removal(struct membership *m, struct membership_removed removed)
{
    const struct membership_member *member = membership_find(m, removed.id);
    if (member != NULL) {
        m->at[member - m->at] = m->at[m->count - 1];
        m->count--;
    }
    if (membership_was_removed(m, removed.id)) {
        return;
    }
    if (m->removed_count == MEMBERSHIP_REMOVED_MAX) {
        m->removed_count--;
        memmove(m->removed, m->removed + 1, m->removed_count * sizeof *m->removed);
    }
    m->removed[m->removed_count++] = removed;
}

void membership_remove(struct membership *m, const struct membership_member *member)
{
    const struct membership_removed removed = {
        .id = member->id, .name = hash_name(member->name), .key = key_fingerprint(member->key)};
    membership_record_removal(m, removed);
}

void membership_withdraw(struct membership *m, const struct membership_invitation *invitation)
{
    m->invited[invitation - m->invited] = m->invited[m->invited_count - 1];
    m->invited_count--;
}
