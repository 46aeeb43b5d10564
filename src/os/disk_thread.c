#include "os/disk_thread.h"

#include <pthread.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/queue.h"
#include "os/thread.h"

struct disk_thread {
    struct executor_port port;
    pthread_t thread;
    struct queue todo; /* struct executor_job */
    struct queue done;
    uint64_t in_flight; /* accessed only by the submitting thread */
};

static void *thread_main(void *arg)
{
    struct disk_thread *disk = arg;
    struct executor_job *job;
    while ((job = queue_wait(&disk->todo)) != NULL) {
        job->run(job);
        bool pushed = queue_push(&disk->done, job);
        ASSERT(pushed);
    }
    return NULL;
}

static void submit(void *ctx, struct executor_job *job)
{
    struct disk_thread *disk = ctx;
    ASSERT(job->run != NULL);
    ASSERT(job->done != NULL);
    disk->in_flight++;
    bool pushed = queue_push(&disk->todo, job);
    ASSERT(pushed);
}

static void disk_thread_free(struct disk_thread *disk)
{
    queue_close(&disk->todo);
    queue_close(&disk->done);
    free(disk);
}

enum err disk_thread_start(void (*wake)(void *ctx), void *wake_ctx, struct disk_thread **out)
{
    struct disk_thread *disk = NEW(struct disk_thread);
    disk->port = (struct executor_port){.ctx = disk, .submit = submit};
    /* The queues need no limit because each submitter owns only a few jobs. */
    queue_init(&disk->todo, SIZE_MAX, NULL, NULL);
    queue_init(&disk->done, SIZE_MAX, wake, wake_ctx);
    int result = thread_start(thread_main, disk, &disk->thread);
    if (result != 0) {
        disk_thread_free(disk);
        return err_from_errno(result);
    }
    *out = disk;
    return ERR_OK;
}

const struct executor_port *disk_thread_port(struct disk_thread *disk)
{
    return &disk->port;
}

static void complete_job(struct disk_thread *disk, struct executor_job *job)
{
    ASSERT(disk->in_flight > 0);
    disk->in_flight--;
    job->done(job); /* may free the job and submit others */
}

bool disk_thread_drain(struct disk_thread *disk)
{
    /* Drain completely, because wake() fires only when an empty queue receives an item. */
    bool any = false;
    struct executor_job *job;
    while ((job = queue_pop(&disk->done)) != NULL) {
        complete_job(disk, job);
        any = true;
    }
    return any;
}

void disk_thread_stop(struct disk_thread *disk)
{
    if (disk == NULL) {
        return;
    }
    while (disk->in_flight > 0) {
        complete_job(disk, queue_wait(&disk->done));
    }
    queue_shutdown(&disk->todo);
    pthread_join(disk->thread, NULL);
    disk_thread_free(disk);
}
