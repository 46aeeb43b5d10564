#include "guardian/page.h"

#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>

static void read_boot_id(struct guardian_page *page)
{
    FILE *f = fopen("/proc/sys/kernel/random/boot_id", "re");
    if (f == NULL) {
        return;
    }
    if (fscanf(f, "%36s", page->boot_id) != 1) {
        page->boot_id[0] = 0;
    }
    fclose(f);
}

enum err page_map(struct guardian_page **out, struct errmsg *errmsg)
{
    void *memory = mmap(NULL, sizeof(struct guardian_page), PROT_READ | PROT_WRITE,
                        MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (memory == MAP_FAILED) {
        return err_format(errmsg, ERR_IO, "cannot map the guardian's page: %s", strerror(errno));
    }
    *out = memory;
    read_boot_id(*out);
    return ERR_OK;
}

void page_unmap(struct guardian_page *page)
{
    munmap(page, sizeof *page);
}

/* Releases a seqlock whose writer has exited. Returns false if a write was interrupted. */
static bool recover_seqlock(_Atomic uint32_t *seq)
{
    uint32_t value = atomic_load(seq);
    if (value % 2 == 0) {
        return true;
    }
    atomic_store(seq, value + 1);
    return false;
}

void page_prepare(struct guardian_page *page, const uint8_t incarnation[16])
{
    bool promise_valid = recover_seqlock(&page->promise_seq);
    if (!promise_valid) {
        page->promise = (struct guardian_promise){0};
    }
    if (!recover_seqlock(&page->peers_seq)) {
        page->peers_count = 0;
    }
    if (page->starts == 0 || !promise_valid) {
        page->guardian_is_new = true;
    }
    page->starts++;
    memcpy(page->incarnation, incarnation, sizeof page->incarnation);
    page->memory_holder = 0;
    page->unkillable = 0;
    atomic_store(&page->rounds, 0);
    atomic_store(&page->ready, false);
    atomic_store(&page->loaded, false);
    atomic_store(&page->work, GUARDIAN_WORK_NONE);
    atomic_store(&page->next, GUARDIAN_RESTART);
}

bool page_read_peers(const struct guardian_page *page, uint32_t *seen, struct guardian_peer *out,
                     uint32_t *out_count)
{
    uint32_t before = atomic_load_explicit(&page->peers_seq, memory_order_acquire);
    if (before == *seen || before % 2 != 0) {
        return false;
    }
    uint32_t count = page->peers_count;
    if (count > GUARDIAN_PEERS_MAX) {
        return false;
    }
    memcpy(out, page->peers, count * sizeof *out);
    atomic_thread_fence(memory_order_acquire);
    if (atomic_load_explicit(&page->peers_seq, memory_order_relaxed) != before) {
        return false;
    }
    /* A faulty node can write anything to the page, so the strings may be unterminated. */
    for (uint32_t i = 0; i < count; i++) {
        out[i].name[GUARDIAN_NAME_MAX - 1] = 0;
        out[i].address[GUARDIAN_ADDRESS_MAX - 1] = 0;
    }
    *seen = before;
    *out_count = count;
    return true;
}
