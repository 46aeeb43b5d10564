/* Measures log writes and transfers leadership away from a stalled disk. Private to src/node. */
#ifndef MK_NODE_HEALTH_DISK_STALL_H
#define MK_NODE_HEALTH_DISK_STALL_H

#include <stdint.h>

struct node;

enum { DISK_STALL_SAMPLES = 3 };

struct disk_stall {
    uint64_t next_attempt_us;             /* Earliest time of the next leadership transfer. */
    uint64_t completed_us;                /* Time when the last write completed. */
    uint64_t writes;                      /* Number of completed writes. */
    uint64_t took_us[DISK_STALL_SAMPLES]; /* Durations of the latest writes. */
};

/* Records a completed write. Call it before reporting the write to the Raft core. */
void disk_stall_record_write(struct node *n, uint64_t now_us);
/* Returns the minimum duration of the most recent writes, so that isolated stalls are ignored.
 * Returns 0 if no write has completed in the last minute. */
uint64_t disk_stall_write_time_us(const struct node *n);
uint64_t disk_stall_deadline(const struct node *n);
void disk_stall_tick(struct node *n, uint64_t now_us);

#endif
