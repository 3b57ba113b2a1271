/* ngx_http_cinnabar_module: nginx serves certificates of this machine's edge node, which also makes the signatures.
 *
 * Flow: module.c reads the directives. handshake.c runs a visitor's handshake, and asks node.c for the name's site.
 * node.c has the cache and the connection to the edge node, site.c turns a response into OpenSSL's objects, and wire.c
 * reads protobuf. The provider `remote_cinnabar` requests the signatures.
 * Invariant: no call blocks, and every wait has a deadline. */

#ifndef CINNABAR_H
#define CINNABAR_H

#include <ngx_config.h>
#include <ngx_core.h>
#include <ngx_http.h>

#include <stdbool.h>

#pragma GCC visibility push(hidden)

#define PROVIDER "remote_cinnabar"

enum {
    /* Default of `cinnabar_cache`. */
    CACHE_ENTRIES = 10000,
    /* Maximum age of a cached answer. Notices do not cover changes that only time causes. */
    ANSWER_AGE_MAX_MS = 2000,
    /* Time for a lookup, and for a restart of the edge node. The provider's default for a signature is the same. */
    LOOKUP_TIMEOUT_MS = 5000,
    /* Open lookups of one worker. Further ones wait in the worker. */
    LOOKUPS_OPEN_MAX = 32,
    /* Pause between attempts to connect while visitors wait, and while none does. */
    RETRY_BUSY_MS = 25,
    RETRY_IDLE_MS = 500,
    /* A paused job is resumed this often without an event, and this often if nginx cannot watch its descriptor.
     * While it has none, because the edge node is away, the pause grows up to the last value. */
    RESUME_MS = 1000,
    RESUME_UNWATCHED_MS = 10,
    RESUME_AWAY_MS_MAX = 160,
    /* Pause between two errors about one edge node in the log. */
    LOG_PAUSE_MS = 1000,
    /* Notices are remembered by hash. A collision costs one lookup. */
    NOTICE_SLOTS = 4096,
    /* Parsed intermediate certificates that are kept for further sites. */
    ISSUER_SLOTS = 256,
    NAME_BYTES_MAX = 253,
    RESPONSE_BYTES_MAX = 1 << 20,
    /* Certificates of one name: one for each kind of key. */
    KINDS_MAX = 3,
    CHAIN_MAX = 16,
    DIGEST_BYTES = 32,
    /* OpenSSL's security level 1. Signatures with MD5 and SHA-1 are below it. */
    SECURITY_BITS_MIN = 80,
};

/* === wire.c === */

/* A field of a protobuf message. `value` is 0 unless it is a varint; `bytes` is empty unless it has a length. */
typedef struct {
    uint64_t number, value;
    ngx_str_t bytes;
} field_t;

/* Removes the first field from `rest`. False at the end, and at a malformed field, which stays in `rest`. */
bool wire_next(ngx_str_t *rest, field_t *field);
/* Writes at most 10 bytes; returns their end. */
u_char *wire_varint(u_char *out, uint64_t value);

/* === site.c === */

typedef struct {
    X509 *leaf;
    STACK_OF(X509) *chain;
    EVP_PKEY *key;
    /* The slot of its id among the notices. */
    ngx_uint_t slot;
} certificate_t;

/* The certificates and settings that serve a name. Names with equal answers share one site. */
typedef struct {
    ngx_str_node_t index;
    ngx_rbtree_t *tree;
    ngx_uint_t references, count;
    u_char digest[DIGEST_BYTES];
    int version_min;
    certificate_t certificates[KINDS_MAX];
} site_t;

/* The slot of a name or id among the notices. A wildcard counts as its parent, with the dot in front. */
ngx_uint_t notice_slot(ngx_str_t name);
/* Reads a CertificatesResponse. Returns the reason if it is unusable. `*site` is a new reference, or NULL for none. */
const char *site_read(ngx_rbtree_t *sites, ngx_str_t socket, ngx_str_t response, site_t **site, bool *is_wildcard);
/* Both accept NULL. */
site_t *site_share(site_t *site);
void site_release(site_t *site);
void site_free_issuers(void);
/* SHA-256 of the parts, each with its length. */
bool digest_parts(const ngx_str_t *parts, size_t count, u_char digest[DIGEST_BYTES]);

/* === node.c === */

typedef struct node_s node_t;

/* One visitor's wait for a site. */
typedef struct {
    ngx_queue_t link;
    /* Is posted when the wait ends. */
    ngx_event_t *done;
    bool is_waiting;
    /* The edge node is away or silent, or has refused the lookup. */
    bool has_failed;
    /* NULL if nothing serves the name, or if the lookup has failed. */
    site_t *site;
} lookup_t;

node_t *node_create(ngx_pool_t *pool, ngx_str_t socket);
bool node_has_socket(const node_t *node, ngx_str_t socket);
/* Answers from the cache, or else sets `lookup->is_waiting`. The name is valid and in lower case. */
void node_lookup(node_t *node, ngx_str_t name, ngx_uint_t cache_entries, lookup_t *lookup);
/* Ends the wait, and releases the site. */
void lookup_end(lookup_t *lookup);
void node_close(node_t *node);

/* === handshake.c and module.c === */

typedef struct {
    /* NULL for `cinnabar off`. */
    node_t *node;
    ngx_uint_t cache_entries;
    /* Digest of the server's rules for client certificates. */
    u_char client_rules[DIGEST_BYTES];
} server_conf_t;

bool handshake_init(void);
/* For every server of an address that has one with `cinnabar SOCKET`. A handshake begins in the default server, and
 * continues in the one that its name chooses. */
void handshake_hook(ngx_http_ssl_srv_conf_t *tls);

#pragma GCC visibility pop

extern ngx_module_t ngx_http_cinnabar_module;

#endif
