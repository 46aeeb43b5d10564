/* Tests the early release of leases that are bound to an exit proof. */
#include "rig.h"

#include "node/node_internal.h"
#include "wire/exit_proof.h"

static void send_forged_notices(struct node *n)
{
    for (unsigned i = 0; i < 2 * GUARDIAN_SECRETS_MAX; i++) {
        const uint8_t forged[16] = {1, (uint8_t)i};
        node_on_exit_proof(n, 12345, forged);
    }
}

static void forged_notices_do_not_displace_a_real_one(void **unused)
{
    (void)unused;
    const uint8_t secret[16] = {0xaa};
    uint8_t hash[32];
    exit_proof_hash_secret(secret, hash);
    struct buffer grant = {0};
    buffer_add_format(&grant, "[\"kv\",\"lease_grant\",{\"ttl_ms\":600000,\"proof\":\"");
    for (size_t i = 0; i < sizeof hash; i++) {
        buffer_add_format(&grant, "%02x", hash[i]);
    }
    buffer_add_format(&grant, "\"}]");
    struct cluster *c = rig_start(1);
    struct node *n = sim_process_node(cluster_host(c, 0));
    assert_int_equal(rig_call(c, 0, "propose", buffer_text(&grant)).err, ERR_OK);
    assert_null(strstr(rig_call(c, 0, "query", "[\"kv\",\"leases\",{}]").result, "\"ids\":[]"));
    node_on_exit_proof(n, 12345, secret);
    send_forged_notices(n);
    assert_true(cluster_run(c, SECOND));
    assert_non_null(strstr(rig_call(c, 0, "query", "[\"kv\",\"leases\",{}]").result, "\"ids\":[]"));
    buffer_close(&grant);
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(forged_notices_do_not_displace_a_real_one),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
