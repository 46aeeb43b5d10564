#include "node/wishes.h"

#include <stdio.h>
#include <string.h>

#include "base/nearest.h"
#include "rights/token.h"

static struct membership_member *find_name(struct membership *m, const char *name)
{
    for (uint32_t i = 0; i < m->count; i++) {
        if (strcmp(m->at[i].name, name) == 0) {
            return &m->at[i];
        }
    }
    return NULL;
}

static struct membership_invitation *find_invitation(struct membership *m, const char *name)
{
    for (uint32_t i = 0; i < m->invited_count; i++) {
        if (strcmp(m->invited[i].name, name) == 0) {
            return &m->invited[i];
        }
    }
    return NULL;
}

/* The name of the member or invitation with this address; NULL: none. */
static const char *who_listens_at(const struct membership *m, const char *address)
{
    for (uint32_t i = 0; i < m->count; i++) {
        if (strcmp(m->at[i].address, address) == 0) {
            return m->at[i].name;
        }
    }
    for (uint32_t i = 0; i < m->invited_count; i++) {
        if (strcmp(m->invited[i].address, address) == 0) {
            return m->invited[i].name;
        }
    }
    return NULL;
}

/* The node becomes a member when it answers with a new data directory.
 * Errors: EXISTS (it was invited before), CONFLICT, TOO_LARGE, INVALID. */
static enum err invite(struct membership *m, const struct wish *w, struct why *why)
{
    if (membership_check_name(w->name, why) != ERR_OK) {
        return ERR_INVALID;
    }
    const struct membership_member *known = find_name(m, w->name);
    struct membership_invitation *invited = find_invitation(m, w->name);
    if (known != NULL) {
        return strcmp(known->address, w->address) == 0
                   ? ERR_EXISTS
                   : err_why(why, ERR_CONFLICT,
                             "cannot add %s: it is already a member at %s. To change its address, "
                             "use moonkeeper members update",
                             w->name, known->address);
    }
    const char *neighbour = who_listens_at(m, w->address);
    if (neighbour != NULL) {
        return strcmp(neighbour, w->name) == 0
                   ? ERR_EXISTS
                   : err_why(why, ERR_CONFLICT, "%s is the peer address of another member, %s",
                             w->address, neighbour);
    }
    if (invited == NULL && m->count + m->invited_count == RAFT_MEMBERS_MAX) {
        return err_why(why, ERR_TOO_LARGE,
                       "the cluster has as many members as it can have, %d: remove one first",
                       RAFT_MEMBERS_MAX);
    }
    if (invited == NULL) {
        invited = &m->invited[m->invited_count++];
    }
    *invited = (struct membership_invitation){.will_vote = false};
    snprintf(invited->name, sizeof invited->name, "%s", w->name);
    snprintf(invited->address, sizeof invited->address, "%s", w->address);
    return ERR_OK;
}

static uint32_t count_voters(const struct membership *m)
{
    uint32_t voters = 0;
    for (uint32_t i = 0; i < m->count; i++) {
        voters += m->at[i].voter;
    }
    return voters;
}

/* Withdraws the invitation with this token hash, and ends the retries of members that used it.
 * token may point into m. */
static void revoke_token(struct membership *m, const uint8_t token[MEMBER_KEY_BYTES])
{
    uint8_t revoked[MEMBER_KEY_BYTES];
    memcpy(revoked, token, sizeof revoked);
    const struct membership_invitation *invited = membership_find_token(m, revoked);
    if (invited != NULL) {
        membership_withdraw(m, invited);
    }
    for (uint32_t i = 0; i < m->count; i++) {
        if (token_hash_equal(m->at[i].token, revoked)) {
            memset(m->at[i].token, 0, sizeof m->at[i].token);
        }
    }
}

static enum err drop(struct membership *m, struct membership_member *member, struct why *why)
{
    if (member->voter && count_voters(m) == 1) {
        return err_why(why, ERR_INVALID, "%s is the only voter: promote another member first",
                       member->name);
    }
    revoke_token(m, member->token);
    membership_remove(m, member);
    return ERR_OK;
}

static enum err is_no_member(const struct membership *m, const char *name, struct why *why)
{
    const char *names[RAFT_MEMBERS_MAX];
    for (uint32_t i = 0; i < m->count; i++) {
        names[i] = m->at[i].name;
    }
    const char *nearest = nearest_name(name, names, m->count);
    if (nearest != NULL) {
        return err_why(why, ERR_NOT_FOUND, "%s is no member; did you mean %s?", name, nearest);
    }
    return err_why(why, ERR_NOT_FOUND, "%s is no member", name);
}

static struct membership_invitation *find_invitation_of_token(struct membership *m,
                                                              const struct wish *w)
{
    const struct membership_invitation *found = membership_find_token(m, w->token);
    return found != NULL ? &m->invited[found - m->invited] : NULL;
}

/* Drops expired tokens. The place of a replaced member stays, for another token. */
static void forget_ended_tokens(struct membership *m, int64_t now_ms)
{
    for (uint32_t i = m->invited_count; i-- > 0;) {
        const struct membership_invitation *invited = &m->invited[i];
        if (membership_has_token(invited) && invited->address[0] == 0 &&
            now_ms >= invited->end_ms) {
            membership_withdraw(m, invited);
        }
    }
}

static enum err hand_out(struct membership *m, const struct wish *w, int64_t now_ms,
                         struct why *why)
{
    forget_ended_tokens(m, now_ms);
    if (find_invitation_of_token(m, w) != NULL) {
        return ERR_EXISTS;
    }
    if (find_name(m, w->name) != NULL || find_invitation(m, w->name) != NULL) {
        return err_why(why, ERR_CONFLICT, "there is a member or an invitation %s already", w->name);
    }
    if (m->count + m->invited_count == RAFT_MEMBERS_MAX) {
        return err_why(why, ERR_TOO_LARGE,
                       "the cluster has as many members and invitations as it can have, %d: remove "
                       "one first",
                       RAFT_MEMBERS_MAX);
    }
    struct membership_invitation *invited = &m->invited[m->invited_count++];
    *invited =
        (struct membership_invitation){.will_vote = true, .uses = w->uses, .end_ms = w->end_ms};
    memcpy(invited->name, w->name, sizeof invited->name);
    memcpy(invited->token, w->token, sizeof invited->token);
    return ERR_OK;
}

/* "n4", after n1, n2 and n3. */
static void next_name(const struct membership *m, char out[MEMBER_NAME_MAX + 1])
{
    unsigned number = 0;
    do {
        snprintf(out, MEMBER_NAME_MAX + 1, "n%u", ++number);
    } while (membership_find_name(m, out) != NULL || membership_find_invitation(m, out) != NULL);
}

static bool is_key_in_use(const struct membership *m, const uint8_t key[MEMBER_KEY_BYTES])
{
    for (uint32_t i = 0; i < m->count; i++) {
        if (membership_has_key(&m->at[i], key) && !membership_has_key(&m->at[i], NULL)) {
            return true;
        }
    }
    return false;
}

static enum err check_new_member(const struct membership *m, const struct wish *w, struct why *why)
{
    if (w->name[0] != 0 && membership_check_name(w->name, why) != ERR_OK) {
        return ERR_INVALID;
    }
    if (membership_was_removed(m, w->id) || membership_key_was_removed(m, w->key)) {
        return err_why(
            why, ERR_NOT_FOUND,
            "cannot join: this ID or key belongs to a removed member. Use an empty data directory");
    }
    if (w->address[0] == 0) {
        return err_why(why, ERR_NOT_FOUND,
                       "cannot refresh the member list: no member of this cluster has this ID and "
                       "key. Join with an empty data directory");
    }
    if (membership_find(m, w->id) != NULL || is_key_in_use(m, w->key)) {
        return err_why(
            why, ERR_CONFLICT,
            "cannot join: this ID or key belongs to another member. Use an empty data directory");
    }
    return ERR_OK;
}

static enum err add_member(struct membership *m, struct membership_invitation *invited,
                           const struct wish *w, struct why *why)
{
    struct membership_member member = {.id = w->id, .will_vote = invited->will_vote};
    memcpy(member.name, w->name, sizeof member.name);
    memcpy(member.address, w->address, sizeof member.address);
    memcpy(member.key, w->key, sizeof member.key);
    memcpy(member.token, w->token, sizeof member.token);
    bool takes_a_place = invited->address[0] != 0;
    if (takes_a_place) {
        memcpy(member.name, invited->name, sizeof member.name);
        invited->address[0] = 0;
    } else if (member.name[0] == 0) {
        next_name(m, member.name);
    }
    const char *neighbour = who_listens_at(m, member.address);
    if (find_name(m, member.name) != NULL || neighbour != NULL) {
        return err_why(why, ERR_CONFLICT,
                       "%s is a member already, at %s; if it is to be replaced: moonkeeper members "
                       "replace %s, on a member",
                       neighbour != NULL ? neighbour : member.name,
                       neighbour != NULL ? member.address : "another address",
                       neighbour != NULL ? neighbour : member.name);
    }
    const struct membership_invitation *other = find_invitation(m, member.name);
    if (other != NULL && (other != invited || invited->uses > 1)) {
        return err_why(why, ERR_CONFLICT,
                       "there is an invitation %s already: choose another name, or withdraw it "
                       "first: moonkeeper members remove %s, on a member",
                       member.name, member.name);
    }
    if (--invited->uses == 0) {
        membership_withdraw(m, invited);
    }
    if (m->count + m->invited_count == RAFT_MEMBERS_MAX) {
        return err_why(why, ERR_TOO_LARGE, "the cluster has as many members as it can have, %d",
                       RAFT_MEMBERS_MAX);
    }
    m->at[m->count++] = member;
    return ERR_OK;
}

/* An existing member uses an invitation to fetch the current roster. Only one token is recorded per
 * member, so its previous token is revoked now instead of at its removal. */
static enum err refresh_member(struct membership *m, struct membership_invitation *invited,
                               struct membership_member *member, struct why *why)
{
    const struct membership_invitation used = *invited;
    if (used.address[0] != 0) {
        return err_why(why, ERR_CONFLICT,
                       "cannot refresh %s: this token is reserved for replacing %s. Create another "
                       "with moonkeeper invite",
                       member->name, used.name);
    }
    if (--invited->uses == 0) {
        membership_withdraw(m, invited);
    }
    if (!token_hash_equal(member->token, used.token)) {
        revoke_token(m, member->token);
        memcpy(member->token, used.token, sizeof member->token);
    }
    return ERR_OK;
}

/* IDs and key hashes are public, so every outcome other than ERR_DENIED requires a token. */
static enum err join(struct membership *m, const struct wish *w, int64_t now_ms, struct why *why)
{
    const struct membership_member *known = membership_find(m, w->id);
    bool is_member = known != NULL && membership_has_key(known, w->key);
    if (is_member && !known->voter && token_hash_equal(known->token, w->token)) {
        return ERR_EXISTS; /* A retry. The first attempt may have used up the invitation. */
    }
    struct membership_invitation *invited = find_invitation_of_token(m, w);
    if (invited == NULL || now_ms >= invited->end_ms) {
        return err_why(why, ERR_DENIED,
                       "cannot join: the token is unknown, used up, expired or revoked. Run "
                       "moonkeeper invite on a member to create another");
    }
    if (is_member) {
        return refresh_member(m, invited, &m->at[known - m->at], why);
    }
    enum err e = check_new_member(m, w, why);
    return e != ERR_OK ? e : add_member(m, invited, w, why);
}

static enum err promote(struct membership_member *member)
{
    bool voter = member->voter;
    member->voter = true;
    member->will_vote = false;
    return voter ? ERR_EXISTS : ERR_OK;
}

static void let_in_by_token(struct membership_invitation *invited, const struct wish *w)
{
    memcpy(invited->token, w->token, sizeof invited->token);
    invited->uses = 1;
    invited->end_ms = w->end_ms;
}

/* The old member is out already. The new token replaces the first one, which may be lost. */
static enum err replace_again(struct membership *m, const struct wish *w, struct why *why)
{
    struct membership_invitation *invited = find_invitation(m, w->name);
    if (invited == NULL || invited->address[0] == 0) {
        return is_no_member(m, w->name, why);
    }
    if (!membership_has_token(invited) || find_invitation_of_token(m, w) == invited) {
        return ERR_EXISTS;
    }
    let_in_by_token(invited, w);
    return ERR_OK;
}

static enum err replace(struct membership *m, const struct wish *w, struct why *why)
{
    struct membership_member *member = find_name(m, w->name);
    if (member == NULL) {
        return replace_again(m, w, why);
    }
    static const uint8_t none[MEMBER_KEY_BYTES];
    const struct membership_member old = *member;
    enum err e = drop(m, member, why);
    if (e != ERR_OK) {
        return e;
    }
    struct membership_invitation *invited = &m->invited[m->invited_count++];
    *invited = (struct membership_invitation){.will_vote = old.voter || old.will_vote};
    memcpy(invited->name, old.name, sizeof invited->name);
    memcpy(invited->address, old.address, sizeof invited->address);
    if (memcmp(old.key, none, sizeof none) != 0) {
        let_in_by_token(invited, w);
    }
    return ERR_OK;
}

static enum err update_address(struct membership *m, const struct wish *w, struct why *why)
{
    struct membership_member *member = find_name(m, w->name);
    if (member == NULL) {
        return is_no_member(m, w->name, why);
    }
    if (strcmp(member->address, w->address) == 0) {
        return ERR_EXISTS;
    }
    const char *owner = who_listens_at(m, w->address);
    if (owner != NULL) {
        return err_why(why, ERR_CONFLICT,
                       "cannot update %s: %s is the address of %s. Update or remove %s first",
                       w->name, w->address, owner, owner);
    }
    memcpy(member->address, w->address, sizeof member->address);
    member->address_version++;
    return ERR_OK;
}

/* Promote or remove a member or an invitation. */
static enum err apply_to_known(struct membership *m, const struct wish *w, struct why *why)
{
    struct membership_member *member = find_name(m, w->name);
    struct membership_invitation *invited = find_invitation(m, w->name);
    bool removes = w->kind == WISH_REMOVE;
    if (member != NULL) {
        return removes ? drop(m, member, why) : promote(member);
    }
    if (invited != NULL && removes) {
        const struct membership_invitation withdrawn = *invited;
        membership_withdraw(m, invited);
        revoke_token(m, withdrawn.token);
        return ERR_OK;
    }
    if (invited != NULL) {
        return ERR_BUSY;
    }
    bool gone = removes && membership_name_was_removed(m, w->name);
    return gone ? ERR_EXISTS : is_no_member(m, w->name, why); /* who had no answer asks again */
}

enum err wish_apply(struct membership *m, const struct wish *w, int64_t now_ms, struct why *why)
{
    switch (w->kind) {
    case WISH_ADD:
        return invite(m, w, why);
    case WISH_INVITE:
        return hand_out(m, w, now_ms, why);
    case WISH_JOIN:
        return join(m, w, now_ms, why);
    case WISH_REPLACE:
        return replace(m, w, why);
    case WISH_UPDATE:
        return update_address(m, w, why);
    case WISH_PROMOTE:
    case WISH_REMOVE:
        break;
    }
    return apply_to_known(m, w, why);
}
