#include "node/membership/member_change.h"

#include <stdio.h>
#include <string.h>

#include "auth/token.h"
#include "base/nearest.h"

static struct membership_member *find_member(struct membership *m, const char *name)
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

/* Each invitation reserves the place of one member. */
static bool is_full(const struct membership *m)
{
    return m->count + m->invited_count == RAFT_MEMBERS_MAX;
}

static bool is_keyless(const struct membership_member *member)
{
    return membership_has_key(member, NULL);
}

/* Returns true for the token with which a new node takes the place of a replaced member. Such an
 * invitation reserves the name and the address of that member. */
static bool is_replacement_token(const struct membership_invitation *invited)
{
    return membership_has_token(invited) && invited->address[0] != 0;
}

/* Returns the name of the member or invitation that uses this address, or NULL. */
static const char *find_address_owner(const struct membership *m, const char *address)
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

/* Invites the node at the given address. The node becomes a member once it responds, provided that
 * its data directory is new. Errors: EXISTS, CONFLICT, TOO_LARGE, INVALID. */
static enum err invite_by_address(struct membership *m, const struct member_change *change,
                                  struct errmsg *errmsg)
{
    if (membership_check_name(change->name, errmsg) != ERR_OK) {
        return ERR_INVALID;
    }
    const struct membership_member *known = find_member(m, change->name);
    struct membership_invitation *invited = find_invitation(m, change->name);
    if (known != NULL && strcmp(known->address, change->address) == 0) {
        return ERR_EXISTS;
    }
    if (known != NULL) {
        return err_format(errmsg, ERR_CONFLICT,
                          "cannot add %s: it is already a member at %s. To change its address, "
                          "use moonkeeper members update",
                          change->name, known->address);
    }
    const char *owner = find_address_owner(m, change->address);
    if (owner != NULL && strcmp(owner, change->name) == 0) {
        return ERR_EXISTS;
    }
    if (owner != NULL) {
        return err_format(errmsg, ERR_CONFLICT, "%s is the peer address of another member, %s",
                          change->address, owner);
    }
    if (invited == NULL && is_full(m)) {
        return err_format(errmsg, ERR_TOO_LARGE,
                          "the cluster has reached the limit of %d members; remove one first",
                          RAFT_MEMBERS_MAX);
    }
    if (invited == NULL) {
        invited = &m->invited[m->invited_count++];
    }
    *invited = (struct membership_invitation){.will_vote = false};
    snprintf(invited->name, sizeof invited->name, "%s", change->name);
    snprintf(invited->address, sizeof invited->address, "%s", change->address);
    return ERR_OK;
}

/* Withdraws the invitation with this token hash. Members that joined with the token can no longer
 * use it to retry the join request. token may point into m. */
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

static enum err remove_member(struct membership *m, struct membership_member *member,
                              struct errmsg *errmsg)
{
    if (member->voter && membership_count_voters(m) == 1) {
        return err_format(errmsg, ERR_INVALID, "%s is the only voter: promote another member first",
                          member->name);
    }
    revoke_token(m, member->token);
    membership_remove(m, member);
    return ERR_OK;
}

static enum err unknown_member_error(const struct membership *m, const char *name,
                                     struct errmsg *errmsg)
{
    const char *names[RAFT_MEMBERS_MAX];
    for (uint32_t i = 0; i < m->count; i++) {
        names[i] = m->at[i].name;
    }
    const char *nearest = nearest_name(name, names, m->count);
    if (nearest != NULL) {
        return err_format(errmsg, ERR_NOT_FOUND, "%s is not a member; did you mean %s?", name,
                          nearest);
    }
    return err_format(errmsg, ERR_NOT_FOUND, "%s is not a member", name);
}

static struct membership_invitation *find_invitation_by_token(struct membership *m,
                                                              const struct member_change *change)
{
    const struct membership_invitation *found = membership_find_token(m, change->token);
    return found != NULL ? &m->invited[found - m->invited] : NULL;
}

/* Drops expired invitations. Replacement invitations are kept so that they can be reissued. */
static void drop_expired_invitations(struct membership *m, int64_t now_ms)
{
    for (uint32_t i = m->invited_count; i-- > 0;) {
        const struct membership_invitation *invited = &m->invited[i];
        if (membership_has_token(invited) && !is_replacement_token(invited) &&
            now_ms >= invited->expires_ms) {
            membership_withdraw(m, invited);
        }
    }
}

static enum err invite_by_token(struct membership *m, const struct member_change *change,
                                int64_t now_ms, struct errmsg *errmsg)
{
    drop_expired_invitations(m, now_ms);
    if (find_invitation_by_token(m, change) != NULL) {
        return ERR_EXISTS;
    }
    if (find_member(m, change->name) != NULL || find_invitation(m, change->name) != NULL) {
        return err_format(errmsg, ERR_CONFLICT, "a member or invitation named %s already exists",
                          change->name);
    }
    if (is_full(m)) {
        return err_format(
            errmsg, ERR_TOO_LARGE,
            "the cluster has reached the limit of %d members and invitations; remove one first",
            RAFT_MEMBERS_MAX);
    }
    struct membership_invitation *invited = &m->invited[m->invited_count++];
    *invited = (struct membership_invitation){
        .will_vote = true, .uses = change->uses, .expires_ms = change->expires_ms};
    memcpy(invited->name, change->name, sizeof invited->name);
    memcpy(invited->token, change->token, sizeof invited->token);
    return ERR_OK;
}

/* Picks the first unused name of the form "nN". */
static void choose_unused_name(const struct membership *m, char out[MEMBER_NAME_MAX + 1])
{
    unsigned number = 0;
    do {
        snprintf(out, MEMBER_NAME_MAX + 1, "n%u", ++number);
    } while (membership_find_name(m, out) != NULL || membership_find_invitation(m, out) != NULL);
}

/* Returns true if a member has this key. The zero key stands for no key, and is never in use. */
static bool is_key_in_use(const struct membership *m, const uint8_t key[MEMBER_KEY_BYTES])
{
    for (uint32_t i = 0; i < m->count; i++) {
        if (membership_has_key(&m->at[i], key) && !is_keyless(&m->at[i])) {
            return true;
        }
    }
    return false;
}

/* Checks a join request with a valid token that does not come from an existing member. */
static enum err check_new_member(const struct membership *m, const struct member_change *change,
                                 struct errmsg *errmsg)
{
    if (change->name[0] != 0 && membership_check_name(change->name, errmsg) != ERR_OK) {
        return ERR_INVALID;
    }
    if (membership_was_removed(m, change->id) || membership_key_was_removed(m, change->key)) {
        return err_format(
            errmsg, ERR_NOT_FOUND,
            "cannot join: this ID or key belongs to a removed member. Use an empty data directory");
    }
    if (change->address[0] == 0) { /* The sender believes that it is a member already. */
        return err_format(
            errmsg, ERR_NOT_FOUND,
            "cannot refresh the member list: no member of this cluster has this ID and "
            "key. Join with an empty data directory");
    }
    if (membership_find(m, change->id) != NULL || is_key_in_use(m, change->key)) {
        return err_format(
            errmsg, ERR_CONFLICT,
            "cannot join: this ID or key belongs to another member. Use an empty data directory");
    }
    return ERR_OK;
}

static enum err existing_member_error(const char *name, const char *address, struct errmsg *errmsg)
{
    return err_format(errmsg, ERR_CONFLICT,
                      "%s is already a member at %s; to replace it, run on a member: "
                      "moonkeeper members replace %s",
                      name, address, name);
}

/* Checks that the name and the address of a joining member are unused. Errors: CONFLICT. */
static enum err check_name_and_address(const struct membership *m,
                                       const struct membership_invitation *invited,
                                       const struct membership_member *member,
                                       struct errmsg *errmsg)
{
    const char *owner = find_address_owner(m, member->address);
    if (owner != NULL) {
        return existing_member_error(owner, member->address, errmsg);
    }
    if (membership_find_name(m, member->name) != NULL) {
        return existing_member_error(member->name, "another address", errmsg);
    }
    /* Names are unique across members and invitations. The member may take the name of its own
     * invitation only with the last use, which withdraws the invitation. */
    const struct membership_invitation *other = membership_find_invitation(m, member->name);
    if (other != NULL && (other != invited || invited->uses > 1)) {
        return err_format(errmsg, ERR_CONFLICT,
                          "an invitation named %s already exists; choose another name, or withdraw "
                          "it on a member: moonkeeper members remove %s",
                          member->name, member->name);
    }
    return ERR_OK;
}

/* Consumes one use of an invitation. The last use withdraws it, which invalidates the pointer. */
static void use_invitation(struct membership *m, struct membership_invitation *invited)
{
    invited->uses--;
    if (invited->uses == 0) {
        membership_withdraw(m, invited);
    }
}

/* Adds the joining node as a learner, and consumes one use of its invitation. */
static enum err add_member(struct membership *m, struct membership_invitation *invited,
                           const struct member_change *change, struct errmsg *errmsg)
{
    struct membership_member member = {.id = change->id, .will_vote = invited->will_vote};
    memcpy(member.name, change->name, sizeof member.name);
    memcpy(member.address, change->address, sizeof member.address);
    memcpy(member.key, change->key, sizeof member.key);
    memcpy(member.token, change->token, sizeof member.token);
    bool is_replacement = is_replacement_token(invited);
    if (is_replacement && member.name[0] != 0 && strcmp(member.name, invited->name) != 0) {
        return err_format(errmsg, ERR_CONFLICT,
                          "cannot join as %s: this token is reserved for replacing %s", member.name,
                          invited->name);
    }
    if (is_replacement) {
        memcpy(member.name, invited->name, sizeof member.name);
        invited->address[0] = 0; /* Release the address, which the new member may reuse. */
    } else if (member.name[0] == 0) {
        choose_unused_name(m, member.name);
    }
    enum err e = check_name_and_address(m, invited, &member, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    use_invitation(m, invited);
    /* This check comes last, because a withdrawn invitation makes room for the member. */
    if (is_full(m)) {
        return err_format(errmsg, ERR_TOO_LARGE, "the cluster has reached the limit of %d members",
                          RAFT_MEMBERS_MAX);
    }
    m->at[m->count++] = member;
    return ERR_OK;
}

/* Handles an existing member that uses an invitation to fetch the current roster. Only one token is
 * recorded per member, so the previous token is revoked now rather than when the member is
 * removed. */
static enum err refresh_member(struct membership *m, struct membership_invitation *invited,
                               struct membership_member *member, struct errmsg *errmsg)
{
    const struct membership_invitation used = *invited; /* A withdrawal overwrites *invited. */
    if (is_replacement_token(&used)) {
        return err_format(
            errmsg, ERR_CONFLICT,
            "cannot refresh %s: this token is reserved for replacing %s. Create another "
            "with moonkeeper invite",
            member->name, used.name);
    }
    use_invitation(m, invited);
    if (!token_hash_equal(member->token, used.token)) {
        revoke_token(m, member->token);
        memcpy(member->token, used.token, sizeof member->token);
    }
    return ERR_OK;
}

/* IDs and key hashes are public, so every outcome other than ERR_DENIED requires a token. */
static enum err join_member(struct membership *m, const struct member_change *change,
                            int64_t now_ms, struct errmsg *errmsg)
{
    const struct membership_member *known = membership_find(m, change->id);
    bool is_member = known != NULL && membership_has_key(known, change->key);
    if (is_member && !known->voter && token_hash_equal(known->token, change->token)) {
        return ERR_EXISTS; /* A retry. The first attempt may have used up the invitation. */
    }
    struct membership_invitation *invited = find_invitation_by_token(m, change);
    if (invited == NULL || now_ms >= invited->expires_ms) {
        return err_format(errmsg, ERR_DENIED,
                          "cannot join: the token is unknown, used up, expired or revoked. Run "
                          "moonkeeper invite on a member to create another");
    }
    if (is_member) {
        return refresh_member(m, invited, &m->at[known - m->at], errmsg);
    }
    enum err e = check_new_member(m, change, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    return add_member(m, invited, change, errmsg);
}

static void set_invitation_token(struct membership_invitation *invited,
                                 const struct member_change *change)
{
    memcpy(invited->token, change->token, sizeof invited->token);
    invited->uses = 1;
    invited->expires_ms = change->expires_ms;
}

/* Issues a new token for a pending replacement, in case the previous token was lost. */
static enum err reissue_replacement(struct membership *m, const struct member_change *change,
                                    struct errmsg *errmsg)
{
    struct membership_invitation *invited = find_invitation(m, change->name);
    if (invited == NULL || invited->address[0] == 0) { /* A replacement always has an address. */
        return unknown_member_error(m, change->name, errmsg);
    }
    /* A replacement by address needs no token, and a retried request brings the same one. */
    if (!membership_has_token(invited) || find_invitation_by_token(m, change) == invited) {
        return ERR_EXISTS;
    }
    set_invitation_token(invited, change);
    return ERR_OK;
}

/* Removes a member, and invites a node to take over its name and its role. */
static enum err replace_member(struct membership *m, const struct member_change *change,
                               struct errmsg *errmsg)
{
    struct membership_member *member = find_member(m, change->name);
    if (member == NULL) {
        return reissue_replacement(m, change, errmsg);
    }
    const struct membership_member old = *member;
    enum err e = remove_member(m, member, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    struct membership_invitation *invited = &m->invited[m->invited_count++];
    *invited = (struct membership_invitation){.will_vote = old.voter || old.will_vote};
    memcpy(invited->name, old.name, sizeof invited->name);
    memcpy(invited->address, old.address, sizeof invited->address);
    if (!is_keyless(&old)) {
        set_invitation_token(invited, change);
    }
    return ERR_OK;
}

static enum err update_address(struct membership *m, const struct member_change *change,
                               struct errmsg *errmsg)
{
    struct membership_member *member = find_member(m, change->name);
    if (member == NULL) {
        return unknown_member_error(m, change->name, errmsg);
    }
    if (strcmp(member->address, change->address) == 0) {
        return ERR_EXISTS;
    }
    const char *owner = find_address_owner(m, change->address);
    if (owner != NULL) {
        return err_format(errmsg, ERR_CONFLICT,
                          "cannot update %s: %s is the address of %s. Update or remove %s first",
                          change->name, change->address, owner, owner);
    }
    memcpy(member->address, change->address, sizeof member->address);
    member->address_version++;
    return ERR_OK;
}

static enum err promote_member(struct membership *m, const char *name, struct errmsg *errmsg)
{
    struct membership_member *member = find_member(m, name);
    if (member != NULL) {
        const bool was_voter = member->voter;
        member->voter = true;
        member->will_vote = false;
        return was_voter ? ERR_EXISTS : ERR_OK;
    }
    if (find_invitation(m, name) != NULL) {
        return ERR_BUSY; /* The node has not joined yet. */
    }
    return unknown_member_error(m, name, errmsg);
}

static enum err remove_member_or_invitation(struct membership *m, const char *name,
                                            struct errmsg *errmsg)
{
    struct membership_member *member = find_member(m, name);
    if (member != NULL) {
        return remove_member(m, member, errmsg);
    }
    const struct membership_invitation *invited = find_invitation(m, name);
    if (invited != NULL) {
        const struct membership_invitation withdrawn = *invited;
        membership_withdraw(m, invited);
        revoke_token(m, withdrawn.token);
        return ERR_OK;
    }
    if (membership_name_was_removed(m, name)) {
        return ERR_EXISTS; /* A retried request. */
    }
    return unknown_member_error(m, name, errmsg);
}

enum err member_change_apply(struct membership *m, const struct member_change *change,
                             int64_t now_ms, struct errmsg *errmsg)
{
    switch (change->kind) {
    case MEMBER_CHANGE_ADD:
        return invite_by_address(m, change, errmsg);
    case MEMBER_CHANGE_INVITE:
        return invite_by_token(m, change, now_ms, errmsg);
    case MEMBER_CHANGE_JOIN:
        return join_member(m, change, now_ms, errmsg);
    case MEMBER_CHANGE_REPLACE:
        return replace_member(m, change, errmsg);
    case MEMBER_CHANGE_UPDATE:
        return update_address(m, change, errmsg);
    case MEMBER_CHANGE_PROMOTE:
        return promote_member(m, change->name, errmsg);
    case MEMBER_CHANGE_REMOVE:
        break;
    }
    return remove_member_or_invitation(m, change->name, errmsg);
}
