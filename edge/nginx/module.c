/* The directives `cinnabar` and `cinnabar_cache`, and the module's place in nginx. docs/servers.md describes them. */

#include "cinnabar.h"

#include <openssl/provider.h>

typedef struct {
    /* One `node_t *` for each socket. */
    ngx_array_t nodes;
    ngx_int_t cache_entries;
    /* The SSL settings of the `http` block. */
    ngx_http_ssl_srv_conf_t *http_tls;
} main_conf_t;

static void *create_main_conf(ngx_conf_t *cf) {
    main_conf_t *conf = ngx_pcalloc(cf->pool, sizeof *conf);
    if (!conf || ngx_array_init(&conf->nodes, cf->pool, 1, sizeof(node_t *)) != NGX_OK) return NULL;
    conf->cache_entries = NGX_CONF_UNSET;
    return conf;
}

static char *init_main_conf(ngx_conf_t *cf, void *data) {
    main_conf_t *conf = data;
    ngx_conf_init_value(conf->cache_entries, CACHE_ENTRIES);
    conf->http_tls = ngx_http_conf_get_module_srv_conf(cf, ngx_http_ssl_module);
    return NGX_CONF_OK;
}

static void *create_server_conf(ngx_conf_t *cf) {
    server_conf_t *conf = ngx_pcalloc(cf->pool, sizeof *conf);
    if (conf) conf->node = NGX_CONF_UNSET_PTR;
    return conf;
}

/* Runs before the SSL module's merge (see `config`), which accepts an empty list of certificates. */
static char *merge_server_conf(ngx_conf_t *cf, void *parent, void *child) {
    main_conf_t *http = ngx_http_conf_get_module_main_conf(cf, ngx_http_cinnabar_module);
    ngx_http_ssl_srv_conf_t *tls = ngx_http_conf_get_module_srv_conf(cf, ngx_http_ssl_module);
    server_conf_t *outer = parent, *conf = child;
    ngx_conf_merge_ptr_value(conf->node, outer->node, NULL);
    conf->cache_entries = http->cache_entries;
    if (conf->node && tls->certificates == NGX_CONF_UNSET_PTR && http->http_tls->certificates == NGX_CONF_UNSET_PTR) {
        tls->certificates = tls->certificate_keys = ngx_array_create(cf->pool, 1, sizeof(ngx_str_t));
        if (!tls->certificates) return NGX_CONF_ERROR;
    }
    return NGX_CONF_OK;
}

/* The provider stays for the life of the process. OpenSSL's default provider stays available. */
static bool load_provider(ngx_conf_t *cf) {
    if (OSSL_PROVIDER_available(NULL, PROVIDER) || OSSL_PROVIDER_try_load(NULL, PROVIDER, 1)) return true;
    ngx_ssl_error(NGX_LOG_EMERG, cf->log, 0,
                  "cinnabar: cannot load the OpenSSL provider: install " PROVIDER ".so in the directory that "
                  "\"openssl version -m\" prints, or set OPENSSL_MODULES");
    return false;
}

static char *set_socket(ngx_conf_t *cf, ngx_command_t *command, void *data) {
    main_conf_t *http = ngx_http_conf_get_module_main_conf(cf, ngx_http_cinnabar_module);
    server_conf_t *conf = data;
    ngx_str_t socket = ((ngx_str_t *)cf->args->elts)[1];
    if (conf->node != NGX_CONF_UNSET_PTR) return "is duplicate";
    conf->node = NULL;
    if (ngx_strcmp(socket.data, "off") == 0) return NGX_CONF_OK;
    if (socket.data[0] != '/') return "needs the absolute path of the edge node's socket, or \"off\"";
    if (socket.len >= sizeof((struct sockaddr_un){0}).sun_path) return "has a path that is too long for a Unix socket";
    if (!load_provider(cf) || !handshake_init()) return NGX_CONF_ERROR;
    node_t **nodes = http->nodes.elts;
    for (ngx_uint_t i = 0; i < http->nodes.nelts; i++) {
        if (node_has_socket(nodes[i], socket)) conf->node = nodes[i];
    }
    if (conf->node) return NGX_CONF_OK;
    node_t **added = ngx_array_push(&http->nodes);
    return added && (conf->node = *added = node_create(cf->pool, socket)) ? NGX_CONF_OK : NGX_CONF_ERROR;
}

/* Our session id context replaces nginx's, which keeps a session from a server that trusts other clients. */
static bool digest_client_rules(server_conf_t *conf, ngx_http_ssl_srv_conf_t *tls) {
    u_char mode[] = {tls->verify, ngx_min(tls->verify_depth, 255)}, *digest = conf->client_rules;
    ngx_str_t rules[] = {{sizeof mode, mode}, tls->client_certificate, tls->trusted_certificate, tls->crl};
    bool ok = digest_parts(rules, 4, digest);
    STACK_OF(X509_NAME) *issuers = SSL_CTX_get_client_CA_list(tls->ssl.ctx);
    for (int i = 0; ok && i < sk_X509_NAME_num(issuers); i++) {
        ngx_str_t parts[2] = {{DIGEST_BYTES, digest}};
        ok = X509_NAME_get0_der(sk_X509_NAME_value(issuers, i), (const u_char **)&parts[1].data, &parts[1].len) &&
             digest_parts(parts, 2, digest);
    }
    return ok;
}

static bool hook_server(ngx_conf_t *cf, ngx_http_core_srv_conf_t *server) {
    server_conf_t *conf = server->ctx->srv_conf[ngx_http_cinnabar_module.ctx_index];
    ngx_http_ssl_srv_conf_t *tls = server->ctx->srv_conf[ngx_http_ssl_module.ctx_index];
    if (!tls->ssl.ctx) return true;
    if (tls->early_data) {
        ngx_log_error(NGX_LOG_EMERG, cf->log, 0,
                      "\"ssl_early_data\" does not work on an address with \"cinnabar\": turn it off for the server "
                      "in %s:%ui", server->file_name, server->line);
        return false;
    }
    handshake_hook(tls);
    return !conf->node || digest_client_rules(conf, tls);
}

static bool hook_address(ngx_conf_t *cf, ngx_http_conf_addr_t *address) {
    ngx_http_core_srv_conf_t **servers = address->servers.elts;
    bool is_ours = false;
    for (ngx_uint_t i = 0; address->opt.ssl && i < address->servers.nelts; i++) {
        server_conf_t *conf = servers[i]->ctx->srv_conf[ngx_http_cinnabar_module.ctx_index];
        is_ours |= conf->node != NULL;
    }
    for (ngx_uint_t i = 0; is_ours && i < address->servers.nelts; i++) {
        if (!hook_server(cf, servers[i])) return false;
    }
    return true;
}

static ngx_int_t hook_addresses(ngx_conf_t *cf) {
    ngx_http_core_main_conf_t *core = ngx_http_conf_get_module_main_conf(cf, ngx_http_core_module);
    for (ngx_uint_t i = 0; core->ports && i < core->ports->nelts; i++) {
        ngx_array_t *addresses = &((ngx_http_conf_port_t *)core->ports->elts)[i].addrs;
        for (ngx_uint_t j = 0; j < addresses->nelts; j++) {
            if (!hook_address(cf, (ngx_http_conf_addr_t *)addresses->elts + j)) return NGX_ERROR;
        }
    }
    return NGX_OK;
}

static void exit_process(ngx_cycle_t *cycle) {
    main_conf_t *http = ngx_http_cycle_get_module_main_conf(cycle, ngx_http_cinnabar_module);
    for (ngx_uint_t i = 0; http && i < http->nodes.nelts; i++) node_close(((node_t **)http->nodes.elts)[i]);
    site_free_issuers();
}

static ngx_conf_num_bounds_t at_least_one = {ngx_conf_check_num_bounds, 1, -1};

static ngx_command_t commands[] = {
    {ngx_string("cinnabar"), NGX_HTTP_MAIN_CONF | NGX_HTTP_SRV_CONF | NGX_CONF_TAKE1, set_socket,
     NGX_HTTP_SRV_CONF_OFFSET, 0, NULL},
    {ngx_string("cinnabar_cache"), NGX_HTTP_MAIN_CONF | NGX_CONF_TAKE1, ngx_conf_set_num_slot,
     NGX_HTTP_MAIN_CONF_OFFSET, offsetof(main_conf_t, cache_entries), &at_least_one},
    ngx_null_command,
};

static ngx_http_module_t context = {
    .postconfiguration = hook_addresses,
    .create_main_conf = create_main_conf,
    .init_main_conf = init_main_conf,
    .create_srv_conf = create_server_conf,
    .merge_srv_conf = merge_server_conf,
};

ngx_module_t ngx_http_cinnabar_module = {
    NGX_MODULE_V1, .ctx = &context, .commands = commands, .type = NGX_HTTP_MODULE, .exit_process = exit_process,
};
