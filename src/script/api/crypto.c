/* The C part of mk.crypto; see lua/moonkeeper/api/crypto.lua. */
#include <lauxlib.h>
#include <openssl/core_names.h>
#include <openssl/crypto.h>
#include <openssl/err.h>
#include <openssl/evp.h>

#include "base/min.h"
#include "script/api/api.h"
#include "script/core/host.h"
#include "script/core/thread.h"
#include "script/tasks/preempt.h"

/* A digest is computed in steps, between which the task can be preempted. A step processes at most
 * this many input bytes and PBKDF2 rounds, and takes about 0.3 ms on a CPU without SHA instructions. */
enum { STEP_BYTES = 64 << 10, STEP_ROUNDS = 128 };
/* Limits on the inputs that are not divided into steps. */
enum { KEY_BYTES_MAX = 64 << 10, RANDOM_BYTES_MAX = 64 << 10 };
/* Costs in simulation, where CPU time is measured in Lua instructions. */
enum { CALL_INSTRUCTIONS = 100, BYTES_PER_INSTRUCTION = 4 };

#define DIGESTER "moonkeeper.digester"

/* A computation in progress. Exactly one of hash and mac is set until the last step. */
struct digester {
    EVP_MD_CTX *hash;
    EVP_MAC_CTX *mac;
    struct bytes rest;            /* input that has not been processed yet */
    lua_Integer rounds;           /* remaining rounds; only PBKDF2 has more than one */
    uint8_t sum[EVP_MAX_MD_SIZE]; /* XOR of the digests of the finished rounds */
};

static void charge(lua_State *L, size_t size_bytes)
{
    preempt_check_budget(L, CALL_INSTRUCTIONS + size_bytes / BYTES_PER_INSTRUCTION);
}

static void digester_close(struct digester *d)
{
    EVP_MD_CTX_free(d->hash);
    EVP_MAC_CTX_free(d->mac);
    *d = (struct digester){0};
}

/* __gc of a digester whose task ended before the last step. */
static int collect_digester(lua_State *L)
{
    digester_close(luaL_checkudata(L, 1, DIGESTER));
    return 0;
}

static int raise_openssl_error(lua_State *L)
{
    const char *reason = ERR_reason_error_string(ERR_peek_error());
    ERR_clear_error();
    return luaL_error(L, "OpenSSL cannot compute the digest: %s",
                      reason != NULL ? reason : "out of memory");
}

static bool start_hash(struct digester *d, const char *algorithm)
{
    EVP_MD *type = EVP_MD_fetch(NULL, algorithm, NULL);
    d->hash = EVP_MD_CTX_new();
    bool is_started = type != NULL && d->hash != NULL && EVP_DigestInit_ex(d->hash, type, NULL);
    EVP_MD_free(type);
    return is_started;
}

static bool start_mac(struct digester *d, const char *algorithm, struct bytes key)
{
    const OSSL_PARAM parameters[] = {
        OSSL_PARAM_construct_utf8_string(OSSL_MAC_PARAM_DIGEST, (char *)(uintptr_t)algorithm, 0),
        OSSL_PARAM_construct_end()};
    EVP_MAC *type = EVP_MAC_fetch(NULL, "HMAC", NULL);
    d->mac = type != NULL ? EVP_MAC_CTX_new(type) : NULL;
    EVP_MAC_free(type);
    return d->mac != NULL && EVP_MAC_init(d->mac, key.data, key.size, parameters);
}

static bool add_input(struct digester *d, struct bytes input)
{
    if (d->mac != NULL) {
        return EVP_MAC_update(d->mac, input.data, input.size);
    }
    return EVP_DigestUpdate(d->hash, input.data, input.size);
}

/* Returns the size of the digest, or 0 on failure. */
static size_t finish_digest(struct digester *d, uint8_t out[EVP_MAX_MD_SIZE])
{
    if (d->mac != NULL) {
        size_t size;
        return EVP_MAC_final(d->mac, out, &size, EVP_MAX_MD_SIZE) ? size : 0;
    }
    unsigned size;
    return EVP_DigestFinal_ex(d->hash, out, &size) ? size : 0;
}

/* Adds the digest to the sum, and makes it the input of the next round, if any (RFC 8018 §5.2).
 * Returns its size, or 0 on failure. */
static size_t finish_round(struct digester *d)
{
    uint8_t digest[EVP_MAX_MD_SIZE];
    const size_t size = finish_digest(d, digest);
    if (size == 0) {
        return 0;
    }
    for (size_t i = 0; i < size; i++) {
        d->sum[i] ^= digest[i];
    }
    d->rounds--;
    if (d->rounds == 0) {
        return size;
    }
    /* Without a key, EVP_MAC_init() uses the previous one. */
    if (!EVP_MAC_init(d->mac, NULL, 0, NULL) || !add_input(d, bytes_of(digest, size))) {
        return 0;
    }
    return size;
}

/* Runs up to STEP_ROUNDS rounds, and pushes the result unless more remain. Stack: [-0, +0 or +1]. Raises: OpenSSL errors. */
static int push_digest(lua_State *L, struct digester *d)
{
    for (int i = 0; i < STEP_ROUNDS; i++) {
        size_t size = finish_round(d);
        if (size == 0) {
            return raise_openssl_error(L);
        }
        if (d->rounds <= 0) {
            lua_pushlstring(L, (const char *)d->sum, size);
            /* The collector does not know the size of the contexts, and would let them pile up. */
            digester_close(d);
            return 1;
        }
    }
    preempt_check_budget(L, (uint64_t)STEP_ROUNDS * CALL_INSTRUCTIONS);
    return 0;
}

/* The closure step() -> the digest after the last step, otherwise nothing. Upvalues: the input,
 * which the closure keeps alive, and the digester. */
static int digester_step(lua_State *L)
{
    struct digester *d = lua_touserdata(L, lua_upvalueindex(2));
    if (d->hash == NULL && d->mac == NULL) {
        return luaL_error(L, "the digest is already complete");
    }
    size_t size = (size_t)min_u64(d->rest.size, STEP_BYTES);
    charge(L, size);
    if (!add_input(d, bytes_of(d->rest.data, size))) {
        return raise_openssl_error(L);
    }
    d->rest = bytes_of(d->rest.data + size, d->rest.size - size);
    return d->rest.size > 0 ? 0 : push_digest(L, d);
}

/* Does not accept a number, whose text would be an unintended input. */
static struct bytes check_bytes(lua_State *L, int index)
{
    size_t size;
    luaL_checktype(L, index, LUA_TSTRING);
    const char *data = lua_tolstring(L, index, &size);
    return bytes_of(data, size);
}

/* crypto.digester(algorithm, data, key?, rounds?) -> step. With a key, computes an HMAC, or with
 * rounds, one block of PBKDF2. Stack: [-4, +1]. */
static int crypto_digester(lua_State *L)
{
    const char *algorithm = luaL_checkstring(L, 1);
    struct bytes data = check_bytes(L, 2);
    bool has_key = !lua_isnoneornil(L, 3);
    struct bytes key = has_key ? check_bytes(L, 3) : (struct bytes){0};
    lua_Integer rounds = has_key ? luaL_optinteger(L, 4, 1) : 1;
    luaL_argcheck(L, rounds >= 1, 4, "must be positive");
    if (key.size > KEY_BYTES_MAX) {
        return luaL_error(L, "an HMAC key must not exceed %d KiB", KEY_BYTES_MAX >> 10);
    }
    charge(L, key.size);
    lua_pushvalue(L, 2);
    struct digester *d = lua_newuserdatauv(L, sizeof *d, 0);
    *d = (struct digester){.rest = data, .rounds = rounds};
    luaL_setmetatable(L, DIGESTER);
    const bool is_started = has_key ? start_mac(d, algorithm, key) : start_hash(d, algorithm);
    if (!is_started) {
        return raise_openssl_error(L);
    }
    lua_pushcclosure(L, digester_step, 2);
    return 1;
}

/* crypto.random_bytes(count) -> bytes. Stack: [-1, +1]. */
static int crypto_random_bytes(lua_State *L)
{
    lua_Integer count = luaL_checkinteger(L, 1);
    luaL_argcheck(L, count >= 0 && count <= RANDOM_BYTES_MAX, 1,
                  lua_pushfstring(L, "count must be between 0 and %d", RANDOM_BYTES_MAX));
    charge(L, (size_t)count);
    luaL_Buffer bytes;
    entropy_fill(thread_app(L)->host->options.entropy, luaL_buffinitsize(L, &bytes, (size_t)count),
                 (size_t)count);
    luaL_pushresultsize(&bytes, (size_t)count);
    return 1;
}

/* crypto.equal(a, b) -> boolean. Stack: [-2, +1]. */
static int crypto_equal(lua_State *L)
{
    struct bytes a = check_bytes(L, 1), b = check_bytes(L, 2);
    charge(L, a.size == b.size ? a.size : 0);
    lua_pushboolean(L, a.size == b.size && CRYPTO_memcmp(a.data, b.data, a.size) == 0);
    return 1;
}

void api_crypto_add(lua_State *L)
{
    static const luaL_Reg functions[] = {{"digester", crypto_digester},
                                         {"random_bytes", crypto_random_bytes},
                                         {"equal", crypto_equal},
                                         {NULL, NULL}};
    luaL_newmetatable(L, DIGESTER);
    lua_pushcfunction(L, collect_digester);
    lua_setfield(L, -2, "__gc");
    lua_pop(L, 1);
    luaL_newlib(L, functions);
    lua_setfield(L, -2, "crypto");
}
