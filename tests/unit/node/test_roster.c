/* Which keys a node trusts while its log is outdated. */
#include "rig.h"

#include "node/node_internal.h"

enum { OLD_ID = 100 };
static const uint8_t old_key[MEMBER_KEY_BYTES] = {1};

static void removed_key_stays_untrusted_after_its_record_is_dropped(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    struct node *n = sim_process_node(cluster_host(c, 0));
    struct membership *logged = &n->members.stack[n->members.count - 1].members;
    struct roster roster = {.pos = node_last_pos(n), .members = *logged};
    struct membership_member *old = &logged->at[logged->count++];
    *old = (struct membership_member){.id = OLD_ID, .name = "old"};
    membership_set_key(old, old_key);
    assert_int_equal(node_check_key(n, 0, old_key), ERR_OK);

    membership_remove(&roster.members, old);
    for (raft_id i = 1; i <= MEMBERSHIP_REMOVED_MAX; i++) {
        membership_record_removal(&roster.members, (struct membership_removed){.id = OLD_ID + i});
    }
    assert_false(membership_key_was_removed(&roster.members, old_key));
    roster.pos.index += 1000;
    n->roster.received = roster;
    assert_int_equal(node_check_key(n, 0, old_key), ERR_DENIED);
    assert_false(node_has_member_key(n, old_key));
    assert_non_null(roster_find(n, n->id));
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(removed_key_stays_untrusted_after_its_record_is_dropped),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
