/* A process port on which every process starts, writes no output and exits with 0. */
#ifndef MK_TESTS_FAKE_PROCESSES_H
#define MK_TESTS_FAKE_PROCESSES_H

#include "host_fixture.h"

static inline void fake_start(void *ctx, uint64_t call, uint64_t process,
                              const struct process_spec *spec)
{
    (void)spec;
    reply_u64(ctx, call, 1000 + process);
}
static inline void fake_read(void *ctx, uint64_t call, uint64_t process, struct process_read what)
{
    (void)process, (void)what;
    script_host_reply(((struct fixture *)ctx)->host, call, ERR_OK, NULL, (struct slice){0});
}
static inline void fake_write(void *ctx, uint64_t call, uint64_t process, struct bytes data)
{
    (void)process, (void)data;
    script_host_reply(((struct fixture *)ctx)->host, call, ERR_OK, NULL, (struct slice){0});
}
static inline void reply_exit(struct fixture *f, uint64_t call, uint64_t code)
{
    struct buffer result = {0};
    write_array(&result, 2);
    write_u64(&result, code);
    write_text(&result, "");
    script_host_reply(f->host, call, ERR_OK, NULL, slice_copy(buffer_bytes(&result)));
    buffer_close(&result);
}

static inline void fake_wait(void *ctx, uint64_t call, uint64_t process)
{
    (void)process;
    reply_exit(ctx, call, 0);
}
static inline void fake_signal(void *ctx, uint64_t process, int number)
{
    (void)ctx, (void)process, (void)number;
}
static inline void fake_close(void *ctx, uint64_t process)
{
    (void)ctx, (void)process;
}
static inline void fake_release(void *ctx, uint64_t call, uint64_t process)
{
    (void)process;
    if (call != 0) {
        script_host_reply(((struct fixture *)ctx)->host, call, ERR_OK, NULL, (struct slice){0});
    }
}
static inline void fake_hold(void *ctx, uint64_t process, uint64_t until_us)
{
    (void)ctx, (void)process, (void)until_us;
}
static inline void fake_lease(void *ctx, uint64_t token, uint64_t until_us)
{
    (void)ctx, (void)token, (void)until_us;
}
static inline bool fake_has_cleanup(void *ctx, uint64_t group)
{
    (void)ctx, (void)group;
    return false;
}
static inline enum err fake_each_failed_cleanup(void *ctx, process_failure_fn *visit,
                                                void *visit_ctx)
{
    (void)ctx, (void)visit, (void)visit_ctx;
    return ERR_OK;
}
static inline bool fake_record_failed_cleanup(void *ctx,
                                              const struct process_failed_cleanup *failure)
{
    (void)ctx, (void)failure;
    return false;
}
static inline void fake_forget_failed_cleanups(void *ctx, const char *label)
{
    (void)ctx, (void)label;
}

static inline enum process_user_state fake_check_user(void *ctx, const char *user)
{
    (void)ctx;
    (void)user;
    return PROCESS_USER_ALLOWED;
}

static inline struct process_port fake_processes(struct fixture *f)
{
    return (struct process_port){.ctx = f,
                                 .start = fake_start,
                                 .read = fake_read,
                                 .write = fake_write,
                                 .wait = fake_wait,
                                 .close_input = fake_close,
                                 .close_output = fake_close,
                                 .signal = fake_signal,
                                 .release = fake_release,
                                 .hold = fake_hold,
                                 .lease = fake_lease,
                                 .check_user = fake_check_user,
                                 .has_cleanup = fake_has_cleanup,
                                 .each_failed_cleanup = fake_each_failed_cleanup,
                                 .record_failed_cleanup = fake_record_failed_cleanup,
                                 .forget_failed_cleanups = fake_forget_failed_cleanups};
}

#endif
