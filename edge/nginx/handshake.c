/* A visitor's handshake, without blocking.
 *
 * Flow: nginx closes a connection whose handshake waits for anything but its socket. So nginx's first attempt finds no
 * input, and we replace its event handlers until the handshake has ended. The ClientHello callback waits for the site.
 * The certificate callback installs it, and interrupts the handshake. The next step, which signs, runs in an ASYNC job
 * that the provider pauses.
 * Invariant: a connection with a paused job is never closed; the provider's deadline ends the job. The job's
 * descriptor is watched only during a pause: afterwards, the provider closes it or uses it for another visitor. nginx's
 * choice of the server, with its regular expressions, never runs on the 32 KiB stack of a job. */

#include "cinnabar.h"

#include <openssl/async.h>

typedef struct {
    ngx_connection_t *visitor;
    /* The provider's descriptor, while a job is paused. */
    ngx_connection_t *signer;
    /* nginx's handler of the handshake; NULL until we have replaced it. */
    ngx_event_handler_pt nginx_handler;
    /* Continues the handshake, when it is posted or as a timer. */
    ngx_event_t resume;
    /* The last pause of a job without a descriptor. */
    ngx_msec_t away_ms;
    lookup_t lookup;
    bool has_hello;
    /* From the first ClientHello, in lower case; empty if there is no valid name. */
    ngx_str_t name;
    /* The server that nginx will choose for the name. */
    ngx_http_conf_ctx_t *server;
} handshake_t;

static int handshake_index = -1;
static void (*nginx_info_callback)(const SSL *, int, int);

/* === OpenSSL's callbacks === */

/* The host name of the ClientHello (RFC 6066 section 3), in lower case and, like nginx's, without a final dot.
 * OpenSSL checks the extension later. */
static ngx_str_t read_name(SSL *ssl, u_char name[NAME_BYTES_MAX]) {
    enum { HEADER_BYTES = 5 };
    const ngx_str_t none = {0, name};
    const u_char *extension;
    size_t length;
    if (!SSL_client_hello_get0_ext(ssl, TLSEXT_TYPE_server_name, &extension, &length)) return none;
    if (length > 0 && extension[length - 1] == '.') length--;
    if (length <= HEADER_BYTES || length - HEADER_BYTES > NAME_BYTES_MAX) return none;
    length -= HEADER_BYTES;
    u_char previous = '.';
    for (size_t i = 0; i < length; previous = name[i++]) {
        u_char byte = name[i] = ngx_tolower(extension[HEADER_BYTES + i]);
        bool is_in_label = (byte >= 'a' && byte <= 'z') || (byte >= '0' && byte <= '9') || byte == '-' || byte == '_';
        if (!is_in_label && (byte != '.' || previous == '.')) return none;
    }
    return previous == '.' ? none : (ngx_str_t){length, name};
}

/* nginx chooses the server only after OpenSSL has chosen the version and resumed the session. That is too late. */
static ngx_http_conf_ctx_t *find_server(ngx_http_connection_t *http, ngx_str_t name) {
    ngx_http_virtual_names_t *names = http->addr_conf->virtual_names;
    if (!names) return http->conf_ctx;
    ngx_http_core_srv_conf_t *server =
        ngx_hash_find_combined(&names->names, ngx_hash_key(name.data, name.len), name.data, name.len);
#if (NGX_PCRE)
    for (ngx_uint_t i = 0; !server && i < names->nregex; i++) {
        if (ngx_regex_exec(names->regex[i].regex->regex, &name, NULL, 0) >= 0) server = names->regex[i].server;
    }
#endif
    return server ? server->ctx : http->conf_ctx;
}

static server_conf_t *conf_of(const handshake_t *handshake) {
    return handshake->server->srv_conf[ngx_http_cinnabar_module.ctx_index];
}

static bool begin_lookup(handshake_t *handshake, ngx_str_t name) {
    handshake->name = (ngx_str_t){name.len, ngx_pstrdup(handshake->visitor->pool, &name)};
    if (!handshake->name.data) return false;
    handshake->has_hello = true;
    if (name.len == 0) return true;
    handshake->server = find_server(handshake->visitor->data, name);
    server_conf_t *conf = conf_of(handshake);
    if (conf->node) node_lookup(conf->node, name, conf->cache_entries, &handshake->lookup);
    return true;
}

/* OpenSSL resumes a session only in the context that made it: with this name, site and rules for clients. */
static bool bind_to_site(handshake_t *handshake, SSL *ssl) {
    site_t *site = handshake->lookup.site;
    u_char *client_rules = conf_of(handshake)->client_rules;
    ngx_str_t parts[] = {handshake->name, {DIGEST_BYTES, site->digest}, {DIGEST_BYTES, client_rules}};
    u_char context[DIGEST_BYTES];
    if (SSL_get_min_proto_version(ssl) < site->version_min && !SSL_set_min_proto_version(ssl, site->version_min)) {
        return false;
    }
    return digest_parts(parts, 3, context) && SSL_set_session_id_context(ssl, context, sizeof context);
}

/* Runs again after a wait, and for the ClientHello that follows a HelloRetryRequest. */
static int on_client_hello(SSL *ssl, int *alert, void *unused) {
    handshake_t *handshake = SSL_get_ex_data(ssl, handshake_index);
    if (!handshake) return SSL_CLIENT_HELLO_SUCCESS;
    if (ASYNC_get_current_job()) return SSL_CLIENT_HELLO_RETRY;
    u_char buffer[NAME_BYTES_MAX];
    ngx_str_t name = read_name(ssl, buffer);
    *alert = SSL_AD_INTERNAL_ERROR;
    if (!handshake->has_hello && !begin_lookup(handshake, name)) return SSL_CLIENT_HELLO_ERROR;
    if (ngx_memn2cmp(name.data, handshake->name.data, name.len, handshake->name.len) != 0) {
        *alert = SSL_AD_ILLEGAL_PARAMETER;
        return SSL_CLIENT_HELLO_ERROR;
    }
    if (handshake->lookup.is_waiting) return SSL_CLIENT_HELLO_RETRY;
    return !handshake->lookup.site || bind_to_site(handshake, ssl) ? SSL_CLIENT_HELLO_SUCCESS : SSL_CLIENT_HELLO_ERROR;
}

static bool use_site(handshake_t *handshake, SSL *ssl) {
    ngx_http_connection_t *http = handshake->visitor->data;
    site_t *site = handshake->lookup.site;
    if (http->conf_ctx != handshake->server) return false;
    SSL_certs_clear(ssl);
    for (certificate_t *next = site->certificates; next < site->certificates + site->count; next++) {
        if (!SSL_use_cert_and_key(ssl, next->leaf, next->key, next->chain, 1)) return false;
    }
    return true;
}

/* Without a site, the server's own certificates stay. Their keys may be stubs, so they sign in a job, too. */
static int on_certificate(SSL *ssl, void *data) {
    ngx_http_ssl_srv_conf_t *tls = data;
    handshake_t *handshake = SSL_get_ex_data(ssl, handshake_index);
    if (ASYNC_get_current_job()) return 1;
    if (handshake && handshake->lookup.site) {
        if (!use_site(handshake, ssl)) {
            ngx_ssl_error(NGX_LOG_ERR, handshake->visitor->log, 0, "cinnabar: cannot use the certificate of \"%V\"",
                          &handshake->name);
            return 0;
        }
    } else if (tls->certificate_values && !ngx_http_ssl_certificate(ssl, tls)) {
        return 0;
    }
    if (!handshake) return 1;
    SSL_set_mode(ssl, SSL_MODE_ASYNC);
    return -1;
}

/* Without any certificate, the alert says whether the name is unknown or the lookup has failed. */
static int on_server_name(SSL *ssl, int *alert, void *unused) {
    int result = ngx_http_ssl_servername(ssl, alert, NULL);
    handshake_t *handshake = SSL_get_ex_data(ssl, handshake_index);
    if (result != SSL_TLSEXT_ERR_OK || !handshake || handshake->lookup.site) return result;
    /* A server without SSL settings uses those of the default server. */
    ngx_http_ssl_srv_conf_t *tls = ngx_ssl_get_server_conf(SSL_get_SSL_CTX(ssl));
    if (!tls->certificates || tls->certificates->nelts > 0) return result;
    handshake->visitor->ssl->handshake_rejected = 1;
    *alert = handshake->lookup.has_failed ? SSL_AD_INTERNAL_ERROR : SSL_AD_UNRECOGNIZED_NAME;
    return SSL_TLSEXT_ERR_ALERT_FATAL;
}

/* === nginx's events === */

static void step(handshake_t *handshake);

static void on_signer(ngx_event_t *event) {
    ngx_connection_t *signer = event->data;
    step(signer->data);
}

static void stop_waiting(handshake_t *handshake) {
    if (handshake->resume.timer_set) ngx_del_timer(&handshake->resume);
    if (handshake->resume.posted) {
        ngx_delete_posted_event(&handshake->resume);
    }
    ngx_connection_t *signer = handshake->signer;
    if (!signer) return;
    /* The provider closes its descriptor. */
    if (signer->read->active) ngx_del_event(signer->read, NGX_READ_EVENT, 0);
    if (signer->read->posted) {
        ngx_delete_posted_event(signer->read);
    }
    ngx_free_connection(signer);
    signer->fd = -1;
    handshake->signer = NULL;
}

static void wait_for_job(handshake_t *handshake, SSL *ssl) {
    OSSL_ASYNC_FD fd;
    size_t count = 0;
    SSL_get_all_async_fds(ssl, NULL, &count);
    ngx_log_t *log = handshake->visitor->log;
    /* Without a free connection, nginx would log an alert at each attempt. */
    bool may_watch = count == 1 && ngx_cycle->free_connection_n > 0;
    if (may_watch && SSL_get_all_async_fds(ssl, &fd, &count) && (handshake->signer = ngx_get_connection(fd, log))) {
        ngx_connection_t *signer = handshake->signer;
        signer->data = handshake;
        signer->read->log = signer->write->log = log;
        signer->read->handler = on_signer;
        if (ngx_add_event(signer->read, NGX_READ_EVENT, NGX_LEVEL_EVENT) != NGX_OK) stop_waiting(handshake);
    }
    ngx_msec_t pause = handshake->signer ? RESUME_MS : RESUME_UNWATCHED_MS;
    if (count == 0) pause = handshake->away_ms = ngx_min(handshake->away_ms + pause, RESUME_AWAY_MS_MAX);
    /* The timer also keeps an old worker alive after the visitor's own timer has expired. */
    ngx_add_timer(&handshake->resume, pause);
}

/* nginx repeats a successful handshake, which has no effect, and continues as usual. Otherwise it closes. */
static void give_back(handshake_t *handshake, bool is_for_nginx) {
    ngx_connection_t *visitor = handshake->visitor;
    stop_waiting(handshake);
    lookup_end(&handshake->lookup);
    SSL_set_ex_data(visitor->ssl->connection, handshake_index, NULL);
    visitor->read->handler = visitor->write->handler = handshake->nginx_handler;
    if (is_for_nginx) {
        handshake->nginx_handler(visitor->read);
        return;
    }
    visitor->ssl->no_wait_shutdown = visitor->ssl->no_send_shutdown = 1;
    visitor->ssl->handler(visitor);
}

static void log_failure(handshake_t *handshake, int error) {
    ngx_connection_t *visitor = handshake->visitor;
    int library = ERR_GET_LIB(ERR_peek_error());
    if (ERR_peek_error() == 0 || visitor->ssl->handshake_rejected) {
        ngx_log_error(NGX_LOG_INFO, visitor->log, error == SSL_ERROR_SYSCALL ? ngx_socket_errno : 0,
                      "cinnabar: handshake for \"%V\" %s", &handshake->name,
                      visitor->ssl->handshake_rejected ? "rejected: no certificate" : "closed by the client");
        ERR_clear_error();
        return;
    }
    /* A provider's errors have a library number above OpenSSL's own. A visitor can cause most others. */
    ngx_uint_t level = library >= ERR_LIB_USER ? NGX_LOG_ERR : NGX_LOG_INFO;
    ngx_ssl_error(level, visitor->log, 0, "cinnabar: handshake for \"%V\" failed", &handshake->name);
}

static bool must_close(const ngx_connection_t *visitor) {
    return visitor->read->timedout || visitor->close;
}

/* Runs the handshake until it waits or ends. The connection may be closed afterwards. */
static void step(handshake_t *handshake) {
    ngx_connection_t *visitor = handshake->visitor;
    SSL *ssl = visitor->ssl->connection;
    while (!must_close(visitor) || SSL_waiting_for_async(ssl)) {
        if (handshake->lookup.is_waiting) return;
        bool is_job = SSL_get_mode(ssl) & SSL_MODE_ASYNC;
        stop_waiting(handshake);
        ERR_clear_error();
        int error = SSL_get_error(ssl, SSL_do_handshake(ssl));
        if (SSL_waiting_for_async(ssl)) {
            /* Other connections share the error stack. */
            ERR_clear_error();
            wait_for_job(handshake, ssl);
            return;
        }
        /* If a write has blocked, the signature is still to come. */
        if (is_job && error != SSL_ERROR_WANT_WRITE) SSL_clear_mode(ssl, SSL_MODE_ASYNC);
        if (error == SSL_ERROR_WANT_CLIENT_HELLO_CB) continue;
        if (error == SSL_ERROR_WANT_X509_LOOKUP && (SSL_get_mode(ssl) & SSL_MODE_ASYNC)) continue;
        if (error == SSL_ERROR_WANT_READ || error == SSL_ERROR_WANT_WRITE) {
            (error == SSL_ERROR_WANT_READ ? visitor->read : visitor->write)->ready = 0;
            if (must_close(visitor) || ngx_handle_read_event(visitor->read, 0) != NGX_OK ||
                ngx_handle_write_event(visitor->write, 0) != NGX_OK) {
                break;
            }
            return;
        }
        bool has_failed = error == SSL_ERROR_SSL || error == SSL_ERROR_SYSCALL || error == SSL_ERROR_ZERO_RETURN;
        if (has_failed) log_failure(handshake, error);
        if (has_failed || must_close(visitor)) break;
        /* Done, or another module's callback waits. */
        give_back(handshake, true);
        return;
    }
    give_back(handshake, false);
}

static void on_visitor(ngx_event_t *event) {
    ngx_connection_t *visitor = event->data;
    SSL *ssl = visitor->ssl->connection;
    handshake_t *handshake = SSL_get_ex_data(ssl, handshake_index);
    if (SSL_waiting_for_async(ssl) || (handshake->lookup.is_waiting && !must_close(visitor))) {
        /* With `use poll`, this ends the reports of a ready socket. The next step reads and writes anyway. */
        (void)(event->write ? ngx_handle_write_event(event, 0) : ngx_handle_read_event(event, 0));
        return;
    }
    step(handshake);
}

static void on_resume(ngx_event_t *event) {
    handshake_t *handshake = event->data;
    ngx_connection_t *visitor = handshake->visitor;
    if (!handshake->nginx_handler) {
        handshake->nginx_handler = visitor->read->handler;
        visitor->read->handler = visitor->write->handler = on_visitor;
        BIO_set_callback_ex(SSL_get_rbio(visitor->ssl->connection), NULL);
    }
    step(handshake);
}

/* === the start === */

static long hide_input(BIO *bio, int operation, const char *data, size_t length, int number, long argument, int result,
                       size_t *done) {
    if (operation != BIO_CB_READ) return result;
    BIO_set_retry_read(bio);
    return -1;
}

/* nginx can close the connection before we have replaced its handlers. */
static void on_close(void *data) {
    handshake_t *handshake = data;
    stop_waiting(handshake);
    lookup_end(&handshake->lookup);
}

static void on_info(const SSL *ssl, int where, int result) {
    if (nginx_info_callback) nginx_info_callback(ssl, where, result);
    if (!(where & SSL_CB_HANDSHAKE_START) || !SSL_in_before(ssl) || SSL_get_ex_data(ssl, handshake_index)) return;
    ngx_connection_t *visitor = ngx_ssl_get_connection(ssl);
    /* QUIC runs its handshakes in another way. They get the server's own certificates. */
    if (visitor->type != SOCK_STREAM || visitor->ssl->handshaked) return;
    ngx_pool_cleanup_t *cleanup = ngx_pool_cleanup_add(visitor->pool, sizeof(handshake_t));
    if (!cleanup || !SSL_set_ex_data((SSL *)ssl, handshake_index, cleanup->data)) return;
    handshake_t *handshake = cleanup->data;
    *handshake = (handshake_t){
        .visitor = visitor,
        .resume = {.data = handshake, .handler = on_resume, .log = visitor->log},
        .lookup.done = &handshake->resume,
    };
    cleanup->handler = on_close;
    BIO_set_callback_ex(SSL_get_rbio(ssl), hide_input);
    ngx_post_event(&handshake->resume, &ngx_posted_events);
}

bool handshake_init(void) {
    if (handshake_index < 0) handshake_index = SSL_get_ex_new_index(0, NULL, NULL, NULL, NULL);
    return handshake_index >= 0;
}

void handshake_hook(ngx_http_ssl_srv_conf_t *tls) {
    SSL_CTX *context = tls->ssl.ctx;
    if (SSL_CTX_get_info_callback(context) == on_info) return;
    nginx_info_callback = SSL_CTX_get_info_callback(context);
    SSL_CTX_set_info_callback(context, on_info);
    SSL_CTX_set_client_hello_cb(context, on_client_hello, NULL);
    SSL_CTX_set_tlsext_servername_callback(context, on_server_name);
    SSL_CTX_set_cert_cb(context, on_certificate, tls);
}
