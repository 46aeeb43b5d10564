/* Simulated guardian. Owns the shared page, restarts the process with backoff, and sends exit
 * proofs to peers. */
#include <stdio.h>
#include <string.h>

#include "base/assert.h"
#include "base/min.h"
#include "sim/process/internal.h"
#include "wire/exit_proof.h"

/* Retry period for exit proofs, and the uptime after which the restart backoff resets. */
enum { EXIT_PROOF_RETRY_US = 5000000, STEADY_US = 5000000 };

/* ---- startup --------------------------------------------------------------------------------- */

static void new_incarnation(struct sim_process *p)
{
    p->incarnations++;
    if (p->page.starts == 0 && !p->skip_promise_wait) {
        p->page.guardian_is_new = true;
    }
    p->skip_promise_wait = false;
    p->page.starts++;
    sim_process_entropy(p, p->page.incarnation, sizeof p->page.incarnation);
    p->page.ready = false;
}

static void on_start(void *ctx, uint64_t generation)
{
    struct sim_process *p = ctx;
    if (generation != p->guardian_generation || !p->guardian || p->node != NULL) {
        return;
    }
    p->restarting = false;
    new_incarnation(p);
    sim_process_start(p);
}

static void schedule_start(struct sim_process *p, uint64_t delay_us)
{
    p->restarting = true;
    world_after(p->world, delay_us + sim_span_sample(p->options.start_time, &p->rng), on_start, p,
                p->guardian_generation);
}

void sim_process_boot(struct sim_process *p)
{
    ASSERT(p->node == NULL);
    ASSERT(!p->restarting);
    memset(&p->page, 0, sizeof p->page);
    snprintf(p->page.boot_id, sizeof p->page.boot_id, "%u", (unsigned)p->host_crashes);
    p->guardian = true;
    p->guardian_generation++;
    p->restart_us = p->options.restart_min_us;
    schedule_start(p, 0);
}

void sim_process_skip_startup_delay(struct sim_process *p)
{
    p->skip_promise_wait = true;
}

void sim_process_restart(struct sim_process *p)
{
    if (!p->guardian) {
        sim_process_boot(p);
        return;
    }
    ASSERT(p->node == NULL);
    ASSERT(!p->restarting);
    schedule_start(p, 0);
}

/* ---- process exit ---------------------------------------------------------------------------- */

static void send_exit_proof(struct sim_process *p, uint32_t to, const uint8_t secret[16])
{
    sim_net_send_exit_proof(p->net, p->options.host, to, secret, EXIT_PROOF_RETRY_US);
}

/* Publishes an exit proof or a cleanup proof in the shared page, and sends it to the peers. */
static void reveal(struct sim_process *p, const uint8_t secret[16])
{
    guardian_page_reveal(&p->page, secret);
    for (uint32_t i = 0; i < p->page.peers_count; i++) {
        uint32_t to = sim_process_find_host(p, p->page.peers[i].id);
        if (to != SIM_NET_HOSTS_MAX && to != p->options.host) {
            send_exit_proof(p, to, secret);
        }
    }
}

/* Notifies peers after the process has been reaped and its children killed. */
static void on_reaped(void *ctx, uint64_t generation)
{
    struct sim_process *p = ctx;
    if (generation != p->guardian_generation || !p->guardian) {
        return;
    }
    reveal(p, p->last_exit_proof);
}

static void prepare_exit_proof(struct sim_process *p)
{
    memcpy(p->last_exit_proof, p->page.incarnation, sizeof p->last_exit_proof);
    p->has_exit_proof = true;
}

void sim_process_guardian_on_shutdown(struct sim_process *p)
{
    prepare_exit_proof(p);
    on_reaped(p, p->guardian_generation);
}

void sim_process_guardian_on_cleanup(struct sim_process *p, uint64_t incarnation,
                                     const uint8_t secret[16], bool succeeded)
{
    /* A guardian cannot vouch for the cleanup of a process that an earlier guardian started. */
    if (succeeded && incarnation > p->unguarded_incarnation) {
        reveal(p, secret);
    }
}

void sim_process_guardian_reap(struct sim_process *p, bool restart)
{
    prepare_exit_proof(p);
    p->page.last_exit = (struct guardian_exit){.reason = "exited unexpectedly"};
    uint64_t reaped_us = sim_span_sample(p->options.reap_time, &p->rng);
    world_after(p->world, reaped_us, on_reaped, p, p->guardian_generation);
    if (!restart) {
        return;
    }
    if (world_now_us(p->world) > p->started_us + STEADY_US) {
        p->restart_us = p->options.restart_min_us;
    }
    schedule_start(p, reaped_us + p->restart_us);
    p->restart_us = min_u64(p->restart_us * 2, p->options.restart_max_us);
}

bool sim_process_replay_exit_proof(struct sim_process *p, uint32_t to)
{
    if (p->has_exit_proof) {
        send_exit_proof(p, to, p->last_exit_proof);
    }
    return p->has_exit_proof;
}

void sim_process_guardian_stop(struct sim_process *p)
{
    p->guardian = false;
    p->restarting = false;
    p->guardian_generation++;
}
