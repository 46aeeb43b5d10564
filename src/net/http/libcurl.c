#include "net/http/libcurl.h"

#include <dlfcn.h>
#include <pthread.h>
#include <stdbool.h>

struct libcurl libcurl;

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static bool loaded;

static bool find_function(void *library, const char *name, void **out)
{
    *out = dlsym(library, name);
    return *out != NULL;
}

static enum err load_library(struct errmsg *errmsg)
{
    void *library = dlopen("libcurl.so.4", RTLD_NOW | RTLD_LOCAL);
    bool complete = library != NULL;
#define X(name) \
    complete = complete && find_function(library, "curl_" #name, (void **)&libcurl.name);
    LIBCURL_FUNCTIONS(X)
#undef X
    if (!complete) {
        return err_format(
            errmsg, ERR_IO,
            "cannot load libcurl: %s. Install libcurl 7.76 or later (Debian package libcurl4)",
            dlerror());
    }
    CURLcode code = libcurl.global_init(CURL_GLOBAL_DEFAULT);
    if (code != CURLE_OK) {
        return err_format(errmsg, ERR_IO, "cannot initialize libcurl: %s",
                          libcurl.easy_strerror(code));
    }
    return ERR_OK;
}

enum err libcurl_load(struct errmsg *errmsg)
{
    pthread_mutex_lock(&lock);
    enum err e = loaded ? ERR_OK : load_library(errmsg);
    loaded = e == ERR_OK;
    pthread_mutex_unlock(&lock);
    return e;
}
