#include <sha2.h>
#include <stdio.h>
#include <string.h>

#include "machine/kv.h"
#include "node/node_internal.h"
#include "wire/exit_proof.h"
#include "wire/problem.h"
#include "wire/writer.h"

enum {
    SECRET_BYTES = 16,
    RETENTION_US = 30000000,
    TIMEOUT_US = 2000000,
    RETRY_US = 100000,
};
#define PROPOSAL_PENDING UINT64_MAX /* in release_proof.retry_us */

/* Writes the hash of a secret to out in hexadecimal, and returns out. */
static const char *hash_secret(const uint8_t secret[16], char out[SHA256_DIGEST_STRING_LENGTH])
{
    uint8_t hash[SHA256_DIGEST_LENGTH];
    exit_proof_hash_secret(secret, hash);
    for (size_t i = 0; i < sizeof hash; i++) {
        snprintf(out + 2 * i, 3, "%02x", hash[i]);
    }
    return out;
}

/* ---- release -------------------------------------------------------------------------------- */

/* Orders the slots by how little is lost when they are reused. */
static bool is_less_valuable(const struct release_proof *a, const struct release_proof *b)
{
    if (a->is_verified != b->is_verified) {
        return b->is_verified;
    }
    return a->until_us < b->until_us;
}

void script_leases_on_proof(struct node *n, const uint8_t secret[16], bool is_verified)
{
    struct script_leases *s = &n->script_leases;
    uint64_t now_us = node_now(n);
    struct release_proof fresh = {.n = n, .until_us = now_us + RETENTION_US};
    hash_secret(secret, fresh.hash);
    fresh.is_verified = is_verified || machine_kv_has_bound_lease(n->state, fresh.hash);
    struct release_proof *victim = NULL;
    for (struct release_proof *p = s->proofs; p < s->proofs + GUARDIAN_SECRETS_MAX; p++) {
        /* A proof whose retention has ended is no longer protected from displacement. */
        p->is_verified = p->is_verified && now_us < p->until_us;
        if (strcmp(p->hash, fresh.hash) == 0) {
            p->is_verified = p->is_verified || fresh.is_verified;
            return;
        }
        /* The callback of a pending proposal refers to its slot, which therefore cannot be
         * reused. */
        if (p->retry_us != PROPOSAL_PENDING && (victim == NULL || is_less_valuable(p, victim))) {
            victim = p;
        }
    }
    /* If no slot can be reused, the leases expire normally. */
    if (victim != NULL && (fresh.is_verified || !victim->is_verified)) {
        *victim = fresh;
        s->until_us = fresh.until_us;
        node_request_round(n);
    }
}

static void on_revoked(void *ctx, const struct node_reply *reply)
{
    struct release_proof *p = ctx;
    p->retry_us = reply->err == ERR_OK ? 0 : node_now(p->n) + RETRY_US;
}

static void propose_revocation(struct node *n, struct release_proof *p)
{
    struct buffer payload = {0};
    write_array(&payload, 2);
    write_text(&payload, "lease_revoke");
    write_map(&payload, 1);
    write_text_field(&payload, "proof", p->hash);
    p->retry_us = PROPOSAL_PENDING;
    p->is_verified = true; /* A lease is bound to it. */
    proposals_add(n, &(struct proposal){.kind = ENTRY_COMMAND,
                                        .machine = bytes_of_string("kv"),
                                        .payload = {buffer_bytes(&payload)},
                                        .timeout_us = TIMEOUT_US,
                                        .forward = true,
                                        .reply = on_revoked,
                                        .ctx = p});
    buffer_close(&payload);
}

/* Records the secrets that this node's own guardian has revealed since the last call. */
static void read_guardian_proofs(struct node *n)
{
    uint32_t *seen = &n->script_leases.revealed_seen;
    const uint32_t count = n->ports.page->revealed_count;
    if (count - *seen > GUARDIAN_SECRETS_MAX) {
        *seen = count - GUARDIAN_SECRETS_MAX; /* The ring has overwritten the older secrets. */
    }
    for (; *seen != count; ++*seen) {
        script_leases_on_proof(n, n->ports.page->revealed[*seen % GUARDIAN_SECRETS_MAX], true);
    }
}

void script_leases_round(struct node *n)
{
    struct script_leases *s = &n->script_leases;
    read_guardian_proofs(n);
    if (s->until_us == 0 || n->leader == 0) {
        return;
    }
    uint64_t now_us = node_now(n);
    if (now_us >= s->until_us) {
        s->until_us = 0;
    }
    for (struct release_proof *p = s->proofs; p < s->proofs + GUARDIAN_SECRETS_MAX; p++) {
        if (now_us < p->until_us && now_us >= p->retry_us &&
            machine_kv_has_bound_lease(n->state, p->hash)) {
            propose_revocation(n, p);
        }
    }
}

void script_leases_check_health(struct node *n, struct problems *out)
{
    int32_t pid = n->ports.page->unkillable;
    if (pid == 0) {
        pid = n->ports.page->orphan;
    }
    if (pid == GUARDIAN_PID_OF_RUNNER) {
        problem_set_remedy(problems_add(out, PROBLEM_PROCESS_UNKILLABLE, "",
                                        "a program of another account cannot be killed; its job "
                                        "may also be running on another node"),
                           "Find the process with systemctl status 'moonkeeper-runner@*', and "
                           "repair the storage that it is waiting for");
    } else if (pid != 0) {
        problems_add(out, PROBLEM_PROCESS_UNKILLABLE, "",
                     "process %d cannot be killed; its job may also be running on another node",
                     (int)pid);
    }
}

/* ---- requests from scripts ------------------------------------------------------------------ */

void script_leases_write_exit_hash(struct node *n, struct buffer *out)
{
    char hash[SHA256_DIGEST_STRING_LENGTH];
    write_text(out, hash_secret(n->ports.page->incarnation, hash));
}

void script_leases_write_cleanup_proof(struct node *n, struct buffer *out)
{
    uint8_t secret[SECRET_BYTES];
    char hash[SHA256_DIGEST_STRING_LENGTH];
    entropy_fill(n->ports.entropy, secret, sizeof secret);
    write_map(out, 2);
    write_text_field(out, "hash", hash_secret(secret, hash));
    write_text(out, "secret");
    write_bin(out, bytes_of(secret, sizeof secret));
}

uint64_t script_leases_kv_version(const struct node *n)
{
    struct machine_info info;
    for (size_t i = 0; machines_list(n->machines, i, &info); i++) {
        if (strcmp(info.name, "kv") == 0) {
            return info.version;
        }
    }
    return 0;
}

void script_leases_write_kv_version(struct node *n, struct buffer *out)
{
    write_u64(out, script_leases_kv_version(n));
}

void script_leases_propose_remotely(struct node *n, struct bytes params, node_reply_fn reply,
                                    void *ctx)
{
    const struct peer_link *leader = peers_find(n, raft_leader(n->raft));
    if (leader == NULL || !leader->up) {
        node_reply_later(n, reply, ctx, &(struct node_reply){.err = ERR_NOT_LEADER});
    } else if (peer_rpc_is_half_full(n)) {
        node_reply_later(n, reply, ctx, &(struct node_reply){.err = ERR_BUSY});
    } else {
        peer_rpc_request_mutating(n, leader->id, "propose", params, TIMEOUT_US, reply, ctx);
    }
}
