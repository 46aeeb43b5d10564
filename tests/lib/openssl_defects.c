/* LD_PRELOAD library that disables one of the OpenSSL interfaces that tls_self_test() verifies: the
 * message callback if NO_SCREENING is defined, and otherwise the replacement of the allocator. */
#ifdef NO_SCREENING
void SSL_CTX_set_msg_callback(void *context, void *callback);
void SSL_CTX_set_msg_callback(void *context, void *callback)
{
    (void)context, (void)callback;
}
#else
int CRYPTO_set_mem_functions(void *on_malloc, void *on_realloc, void *on_free);
int CRYPTO_set_mem_functions(void *on_malloc, void *on_realloc, void *on_free)
{
    (void)on_malloc, (void)on_realloc, (void)on_free;
    return 0;
}
#endif
