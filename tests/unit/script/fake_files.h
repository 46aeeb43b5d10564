/* A files port that discards writes and has no files. */
#ifndef MK_TESTS_FAKE_FILES_H
#define MK_TESTS_FAKE_FILES_H

#include "host_fixture.h"

static inline void fake_files_submit(void *ctx, uint64_t call, const struct files_request *request)
{
    enum err e = request->operation == FILES_WRITE ? ERR_OK : ERR_NOT_FOUND;
    script_host_reply(((struct fixture *)ctx)->host, call, e, NULL, (struct slice){0});
}

static inline struct files_port fake_files(struct fixture *f)
{
    return (struct files_port){.ctx = f, .submit = fake_files_submit};
}

#endif
