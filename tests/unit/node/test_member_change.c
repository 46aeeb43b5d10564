/* Tests for validating and applying membership changes. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "node/membership/member_change.h"

enum { NOW_MS = 1000, LATER_MS = 2000 };

static struct errmsg errmsg;

static struct membership single_member(void)
{
    return (struct membership){.count = 1,
                               .at = {{.id = 1, .name = "n1", .address = "a:1", .voter = true}}};
}

static enum err invite(struct membership *m, uint8_t token, uint32_t uses)
{
    const struct member_change w = {.kind = MEMBER_CHANGE_INVITE,
                                    .name = "others",
                                    .token = {token},
                                    .uses = uses,
                                    .expires_ms = LATER_MS};
    return member_change_apply(m, &w, NOW_MS, &errmsg);
}

static enum err join_at(struct membership *m, uint8_t token, raft_id id, int64_t now_ms)
{
    struct member_change w = {
        .kind = MEMBER_CHANGE_JOIN, .token = {token}, .id = id, .key = {7, (uint8_t)id}};
    snprintf(w.address, sizeof w.address, "a:%u", (unsigned)id);
    return member_change_apply(m, &w, now_ms, &errmsg);
}

static enum err join(struct membership *m, uint8_t token, raft_id id)
{
    return join_at(m, token, id, NOW_MS);
}

static enum err apply_change(struct membership *m, enum member_change_kind kind, const char *name)
{
    struct member_change w = {.kind = kind, .token = {9}, .expires_ms = LATER_MS};
    snprintf(w.name, sizeof w.name, "%s", name);
    return member_change_apply(m, &w, NOW_MS, &errmsg);
}

static void token_use_count_is_enforced(void **state)
{
    (void)state;
    struct membership m = single_member();
    assert_int_equal(invite(&m, 5, 2), ERR_OK);
    assert_int_equal(invite(&m, 5, 2), ERR_EXISTS); /* a retry */
    assert_int_equal(join(&m, 6, 2), ERR_DENIED);
    assert_int_equal(join(&m, 0, 2), ERR_DENIED); /* Unknown token. */
    assert_int_equal(join(&m, 5, 2), ERR_OK);
    assert_int_equal(join(&m, 5, 2), ERR_EXISTS); /* A retry does not consume a use. */
    assert_int_equal(m.invited[0].uses, 1);
    assert_int_equal(join(&m, 5, 3), ERR_OK);
    assert_int_equal(m.invited_count, 0);
    assert_int_equal(join(&m, 5, 4), ERR_DENIED);
    assert_int_equal(m.count, 3);
    assert_string_equal(m.at[1].name, "n2");
    assert_string_equal(m.at[2].name, "n3");
    assert_true(m.at[2].will_vote);
    assert_false(m.at[2].voter);
    assert_int_equal(m.at[2].key[0], 7);
}

static void token_expires_and_can_be_revoked(void **state)
{
    (void)state;
    struct membership m = single_member();
    assert_int_equal(invite(&m, 5, 9), ERR_OK);
    assert_int_equal(join_at(&m, 5, 2, LATER_MS), ERR_DENIED);
    assert_int_equal(join_at(&m, 5, 2, LATER_MS - 1), ERR_OK);
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_REMOVE, "others"), ERR_OK);
    assert_int_equal(join(&m, 5, 3), ERR_DENIED);
}

static void removed_member_id_cannot_rejoin(void **state)
{
    (void)state;
    struct membership m = single_member();
    assert_int_equal(invite(&m, 5, 9), ERR_OK);
    assert_int_equal(join(&m, 5, 2), ERR_OK);
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_REMOVE, "n2"), ERR_OK);
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_REMOVE, "n2"), ERR_EXISTS); /* a retry */
    assert_int_equal(invite(&m, 6, 9), ERR_OK);
    assert_int_equal(join(&m, 6, 2), ERR_NOT_FOUND);
    const struct member_change old_key = {
        .kind = MEMBER_CHANGE_JOIN, .token = {6}, .id = 3, .key = {7, 2}, .address = "a:3"};
    assert_int_equal(member_change_apply(&m, &old_key, NOW_MS, &errmsg), ERR_NOT_FOUND);
}

static void removal_revokes_the_invitation(void **state)
{
    (void)state;
    struct membership m = single_member();
    assert_int_equal(invite(&m, 5, 9), ERR_OK);
    assert_int_equal(join(&m, 5, 2), ERR_OK);
    assert_int_equal(join(&m, 5, 3), ERR_OK);
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_REMOVE, "n2"), ERR_OK);
    assert_int_equal(join(&m, 5, 4), ERR_DENIED);
    assert_int_equal(join(&m, 5, 3), ERR_DENIED);
}

static void member_id_does_not_replace_the_token(void **state)
{
    (void)state;
    struct membership m = single_member();
    assert_int_equal(invite(&m, 5, 1), ERR_OK);
    assert_int_equal(join(&m, 5, 2), ERR_OK);
    assert_int_equal(join(&m, 6, 2), ERR_DENIED);
    assert_int_equal(join(&m, 5, 2), ERR_EXISTS);
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_PROMOTE, "n2"), ERR_OK);
    assert_int_equal(join(&m, 5, 2), ERR_DENIED);
    assert_int_equal(invite(&m, 6, 1), ERR_OK);
    assert_int_equal(join(&m, 6, 1), ERR_CONFLICT); /* n1 has another key. */
    assert_int_equal(join(&m, 6, 2), ERR_OK);       /* A refresh. */
    assert_int_equal(m.count, 2);
    assert_int_equal(m.invited_count, 0);
}

static void member_can_be_replaced(void **state)
{
    (void)state;
    struct membership m = single_member();
    assert_int_equal(invite(&m, 5, 9), ERR_OK);
    assert_int_equal(join(&m, 5, 2), ERR_OK);
    m.at[1].voter = true;
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_REPLACE, "n2"), ERR_OK);
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_REPLACE, "n2"), ERR_EXISTS);
    assert_int_equal(m.count, 1);
    assert_int_equal(join(&m, 9, 3), ERR_OK); /* Replacing a member with a key needs the token. */
    assert_string_equal(m.at[1].name, "n2");
    assert_true(m.at[1].will_vote);
    memset(m.at[1].key, 0, sizeof m.at[1].key);
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_REPLACE, "n2"), ERR_OK);
    const struct membership_invitation *invited = membership_find_invitation(&m, "n2");
    assert_non_null(invited);
    assert_false(membership_has_token(invited)); /* Any node at that address is accepted. */
    assert_string_equal(invited->address, "a:3");
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_REPLACE, "n1"),
                     ERR_INVALID); /* the only voter */
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_REPLACE, "n7"), ERR_NOT_FOUND);
}

static void replacement_token_can_be_reissued(void **state)
{
    (void)state;
    struct membership m = single_member();
    assert_int_equal(invite(&m, 5, 9), ERR_OK);
    assert_int_equal(join(&m, 5, 2), ERR_OK);
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_REPLACE, "n2"), ERR_OK);
    struct member_change w = {
        .kind = MEMBER_CHANGE_REPLACE, .name = "n2", .token = {8}, .expires_ms = 2 * LATER_MS};
    assert_int_equal(member_change_apply(&m, &w, LATER_MS, &errmsg),
                     ERR_OK); /* Replaces a lost token. */
    assert_int_equal(join(&m, 9, 3), ERR_DENIED);
    assert_int_equal(join_at(&m, 8, 3, LATER_MS), ERR_OK);
    assert_string_equal(m.at[1].name, "n2");
    assert_int_equal(invite(&m, 6, 1), ERR_OK);
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_REPLACE, "others"),
                     ERR_NOT_FOUND); /* An open invitation cannot be replaced. */
}

static void replacement_token_is_bound_to_its_name(void **state)
{
    (void)state;
    struct membership m = single_member();
    assert_int_equal(invite(&m, 5, 1), ERR_OK);
    assert_int_equal(join(&m, 5, 2), ERR_OK);
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_REPLACE, "n2"), ERR_OK);
    struct member_change w = {
        .kind = MEMBER_CHANGE_JOIN, .token = {9}, .id = 3, .name = "n3", .address = "a:3"};
    assert_int_equal(member_change_apply(&m, &w, NOW_MS, &errmsg), ERR_CONFLICT);
    assert_non_null(strstr(errmsg.text, "reserved for replacing n2"));
    strcpy(w.name, "n2");
    assert_int_equal(member_change_apply(&m, &w, NOW_MS, &errmsg), ERR_OK);
}

static void addresses_and_names_are_unique(void **state)
{
    (void)state;
    struct membership m = single_member();
    assert_int_equal(invite(&m, 5, 9), ERR_OK);
    struct member_change w = {.kind = MEMBER_CHANGE_JOIN, .token = {5}, .id = 2, .address = "a:1"};
    assert_int_equal(member_change_apply(&m, &w, NOW_MS, &errmsg), ERR_CONFLICT);
    assert_non_null(strstr(errmsg.text, "members replace n1"));
    strcpy(w.address, "a:2");
    strcpy(w.name, "n1");
    assert_int_equal(member_change_apply(&m, &w, NOW_MS, &errmsg), ERR_CONFLICT);
    assert_int_equal(m.count, 1);
}

/* A membership in which a member and an invitation share a name cannot be decoded and would abort
 * the leader. */
static void invitation_reserves_its_name(void **state)
{
    (void)state;
    struct membership m = single_member();
    assert_int_equal(invite(&m, 5, 2), ERR_OK);
    struct member_change w = {.kind = MEMBER_CHANGE_ADD, .name = "n4", .address = "a:4"};
    assert_int_equal(member_change_apply(&m, &w, NOW_MS, &errmsg), ERR_OK);
    w = (struct member_change){
        .kind = MEMBER_CHANGE_JOIN, .name = "n4", .token = {5}, .id = 2, .address = "a:2"};
    assert_int_equal(member_change_apply(&m, &w, NOW_MS, &errmsg), ERR_CONFLICT);
    assert_non_null(strstr(errmsg.text, "members remove n4"));
    strcpy(w.name, "others"); /* The name of the invitation, which has uses left. */
    assert_int_equal(member_change_apply(&m, &w, NOW_MS, &errmsg), ERR_CONFLICT);
    assert_int_equal(m.count, 1);
}

/* An undecodable configuration would abort the current leader and every later leader. */
static void every_change_yields_decodable_membership(void **state)
{
    (void)state;
    static const char *const names[] = {"n1", "n2", "n3", "others", ""};
    static const char *const addresses[] = {"a:1", "a:2", "a:3"};
    struct membership m = single_member();
    srand(1);
    for (int i = 0; i < 100000; i++) {
        struct member_change w = {.kind =
                                      (enum member_change_kind)(rand() % (MEMBER_CHANGE_JOIN + 1)),
                                  .id = 1 + (raft_id)(rand() % 50),
                                  .key = {(uint8_t)(rand() % 2)},
                                  .token = {(uint8_t)(rand() % 4)},
                                  .uses = 1 + (uint32_t)(rand() % 2),
                                  .expires_ms = rand() % 2 ? LATER_MS : NOW_MS};
        strcpy(w.name, names[rand() % (w.kind == MEMBER_CHANGE_JOIN ? 5 : 4)]);
        strcpy(w.address, addresses[rand() % 3]);
        struct membership after = m, decoded;
        if (member_change_apply(&after, &w, NOW_MS, &errmsg) != ERR_OK) {
            continue;
        }
        struct buffer encoded = {0};
        membership_encode(&after, &encoded);
        assert_int_equal(membership_decode(buffer_bytes(&encoded), &decoded), ERR_OK);
        buffer_close(&encoded);
        m = i % 1000 == 0 ? single_member()
                          : after; /* Reset, because removed IDs cannot be reused. */
    }
}

/* A node with such a name would refuse to start. */
static void invalid_node_name_is_rejected(void **state)
{
    (void)state;
    struct membership m = single_member();
    assert_int_equal(invite(&m, 5, 9), ERR_OK);
    struct member_change w = {
        .kind = MEMBER_CHANGE_JOIN, .name = "node one", .token = {5}, .id = 2, .address = "a:2"};
    assert_int_equal(member_change_apply(&m, &w, NOW_MS, &errmsg), ERR_INVALID);
    assert_non_null(strstr(errmsg.text, "a name must consist of 1 to 63 letters"));
    w.token[0] = 6; /* The token is checked before the name. */
    assert_int_equal(member_change_apply(&m, &w, NOW_MS, &errmsg), ERR_DENIED);
    assert_int_equal(apply_change(&m, MEMBER_CHANGE_ADD, "n\"2"), ERR_INVALID);
    assert_int_equal(m.count, 1);
}

static void members_and_invitations_are_limited(void **state)
{
    (void)state;
    struct membership m = single_member();
    assert_int_equal(invite(&m, 5, UINT32_MAX), ERR_OK);
    for (raft_id id = 2; id < RAFT_MEMBERS_MAX; id++) {
        assert_int_equal(join(&m, 5, id), ERR_OK);
    }
    assert_int_equal(join(&m, 5, RAFT_MEMBERS_MAX), ERR_TOO_LARGE);
    struct buffer encoded = {0};
    membership_encode(&m, &encoded);
    assert_int_equal(membership_decode(buffer_bytes(&encoded), &m), ERR_OK);
    buffer_close(&encoded);
}

static void expired_invitations_do_not_count_toward_limit(void **state)
{
    (void)state;
    struct membership m = single_member();
    struct member_change w = {.kind = MEMBER_CHANGE_INVITE, .uses = 1, .expires_ms = LATER_MS};
    for (uint8_t i = 1; i < RAFT_MEMBERS_MAX; i++) {
        w.token[0] = i;
        snprintf(w.name, sizeof w.name, "token%u", i);
        assert_int_equal(member_change_apply(&m, &w, NOW_MS, &errmsg), ERR_OK);
    }
    w.token[0] = RAFT_MEMBERS_MAX;
    snprintf(w.name, sizeof w.name, "another");
    assert_int_equal(member_change_apply(&m, &w, NOW_MS, &errmsg), ERR_TOO_LARGE);
    assert_int_equal(member_change_apply(&m, &w, LATER_MS, &errmsg), ERR_OK);
    assert_int_equal(m.invited_count, 1);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(token_use_count_is_enforced),
        cmocka_unit_test(token_expires_and_can_be_revoked),
        cmocka_unit_test(removed_member_id_cannot_rejoin),
        cmocka_unit_test(member_can_be_replaced),
        cmocka_unit_test(replacement_token_can_be_reissued),
        cmocka_unit_test(replacement_token_is_bound_to_its_name),
        cmocka_unit_test(addresses_and_names_are_unique),
        cmocka_unit_test(removal_revokes_the_invitation),
        cmocka_unit_test(member_id_does_not_replace_the_token),
        cmocka_unit_test(invitation_reserves_its_name),
        cmocka_unit_test(every_change_yields_decodable_membership),
        cmocka_unit_test(invalid_node_name_is_rejected),
        cmocka_unit_test(members_and_invitations_are_limited),
        cmocka_unit_test(expired_invitations_do_not_count_toward_limit),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
