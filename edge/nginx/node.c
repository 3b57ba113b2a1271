/* One worker's connection to an edge node, and its cache of names.
 *
 * Flow: a name without a valid answer waits in a queue, is sent, and returns to the cache with its answer. All visitors
 * of the name wait for that one lookup. The same connection brings the node's notices of changes.
 * Invariant: without the notices, no cached answer is used. An answer that was requested before a notice arrived counts
 * as older than the notice. Names that a visitor can invent, which are unknown or match a wildcard, evict only their
 * own kind. Source: the plain protocol in docs/formats.md. */

#include "cinnabar.h"

/* Fields of PlainRequest, CertificatesRequest, PlainResponse, CertificatesChanged and Rejection. */
enum { REQUEST_ID = 1, REQUEST_CERTIFICATES = 3, REQUEST_WATCH = 5, HOSTNAME = 1 };
enum { RESPONSE_ID = 1, RESPONSE_REJECTION = 2, RESPONSE_CERTIFICATES = 4, RESPONSE_CHANGED = 6 };
enum { CHANGED_NAME = 1, REJECTION_CODE = 1, REJECTION_MESSAGE = 2 };
/* Values of RejectionCode. */
enum { STALE = 7, MALFORMED = 8 };
enum { WATCH_ID = 1, LENGTH_BYTES = 4 };

#define VARINT_TAG(number) ((number) << 3)
#define BYTES_TAG(number) ((number) << 3 | 2)

/* The list that an entry is in. The first three are the cache, with the least recently used entry first. Names that
 * had a site are sent before new names, so that a flood of those does not delay them. */
typedef enum { EXACT, WILDCARD, UNKNOWN, QUEUED_AGAIN, QUEUED_NEW, SENT, LISTS } list_t;

typedef struct {
    ngx_str_node_t index;
    ngx_queue_t link, visitors;
    list_t list;
    site_t *site;
    /* The id of the request, and the number of notices before it. */
    uint64_t id, notices;
    ngx_msec_t queued_at, sent_at;
    u_char name[];
} entry_t;

struct node_s {
    ngx_str_t socket;
    ngx_connection_t *connection;
    ngx_event_t timer;
    /* Has the first notice of this connection arrived? */
    bool is_watching;
    /* Nothing is sent until the timer expires. */
    bool is_paused;
    /* `lost_at` is the first use, or the end of the last connection that worked. */
    ngx_msec_t lost_at, tried_at, logged_at;
    uint64_t last_id;
    /* Has space for the largest frame. NULL before the first use. */
    u_char *input;
    size_t input_length;

    ngx_rbtree_t names, sites;
    ngx_rbtree_node_t names_end, sites_end;
    ngx_queue_t lists[LISTS];
    ngx_uint_t lengths[LISTS], cache_entries;
    /* The number of notices, and the numbers of the newest ones: for everything, and by slot. */
    uint64_t notices, everything_changed, changed[NOTICE_SLOTS];
};

static void advance(node_t *node);

static bool has_passed(ngx_msec_t since, ngx_msec_t duration) {
    return ngx_current_msec - since >= duration;
}

static void report(node_t *node, const char *problem, ngx_str_t detail) {
    if (has_passed(node->logged_at, LOG_PAUSE_MS)) {
        node->logged_at = ngx_current_msec;
        ngx_ssl_error(NGX_LOG_ERR, ngx_cycle->log, 0, "cinnabar: edge node at %V: %s%s%V", &node->socket, problem,
                      detail.len ? ": " : "", &detail);
    }
    ERR_clear_error();
}

static ngx_str_t text(const char *string) {
    return (ngx_str_t){ngx_strlen(string), (u_char *)string};
}

/* === the cache === */

static entry_t *first(node_t *node, list_t list) {
    return node->lengths[list] ? ngx_queue_data(ngx_queue_head(&node->lists[list]), entry_t, link) : NULL;
}

static void append(node_t *node, entry_t *entry, list_t list) {
    ngx_queue_insert_tail(&node->lists[list], &entry->link);
    node->lengths[entry->list = list]++;
}

static void move(node_t *node, entry_t *entry, list_t list) {
    ngx_queue_remove(&entry->link);
    node->lengths[entry->list]--;
    append(node, entry, list);
}

static void enqueue(node_t *node, entry_t *entry) {
    move(node, entry, entry->site ? QUEUED_AGAIN : QUEUED_NEW);
}

static void wake_visitors(entry_t *entry, bool has_failed) {
    while (!ngx_queue_empty(&entry->visitors)) {
        lookup_t *lookup = ngx_queue_data(ngx_queue_head(&entry->visitors), lookup_t, link);
        ngx_queue_remove(&lookup->link);
        lookup->is_waiting = false;
        lookup->has_failed = has_failed;
        lookup->site = has_failed ? NULL : site_share(entry->site);
        ngx_post_event(lookup->done, &ngx_posted_events);
    }
}

/* The lookup fails for its visitors. A failure is not cached: the next visitor asks again. */
static void drop(node_t *node, entry_t *entry) {
    wake_visitors(entry, true);
    ngx_queue_remove(&entry->link);
    node->lengths[entry->list]--;
    ngx_rbtree_delete(&node->names, &entry->index.node);
    site_release(entry->site);
    ngx_free(entry);
}

static void store(node_t *node, entry_t *entry, site_t *site, bool is_wildcard) {
    list_t list = !site ? UNKNOWN : is_wildcard ? WILDCARD : EXACT;
    site_release(entry->site);
    entry->site = site;
    wake_visitors(entry, false);
    move(node, entry, list);
    if (node->lengths[list] > node->cache_entries) drop(node, first(node, list));
}

static bool is_valid(const node_t *node, const entry_t *entry) {
    if (!node->is_watching || has_passed(entry->queued_at, ANSWER_AGE_MAX_MS)) return false;
    ngx_str_t name = entry->index.str;
    uint64_t newest = ngx_max(node->everything_changed, node->changed[notice_slot(name)]);
    u_char *dot = memchr(name.data, '.', name.len);
    if (dot) {
        ngx_uint_t parent = notice_slot((ngx_str_t){name.data + name.len - dot, dot});
        newest = ngx_max(newest, node->changed[parent]);
    }
    for (size_t i = 0; entry->site && i < entry->site->count; i++) {
        newest = ngx_max(newest, node->changed[entry->site->certificates[i].slot]);
    }
    return newest <= entry->notices;
}

/* === the connection === */

static void disconnect(node_t *node) {
    if (!node->connection) return;
    ngx_close_connection(node->connection);
    if (node->is_watching) node->lost_at = ngx_current_msec;
    node->connection = NULL;
    node->is_watching = false;
    node->is_paused = true;
    node->input_length = 0;
    for (entry_t *entry; (entry = first(node, SENT));) enqueue(node, entry);
}

/* The socket's buffer holds far more than LOOKUPS_OPEN_MAX requests, so a short write means a broken connection. */
static bool send_all(node_t *node, const u_char *bytes, size_t length) {
    if (send(node->connection->fd, bytes, length, MSG_NOSIGNAL) == (ssize_t)length) return true;
    /* If the node has closed the connection, its reason may be waiting: the read handler reports it and disconnects. */
    shutdown(node->connection->fd, SHUT_RDWR);
    node->is_paused = true;
    return false;
}

static void send_lookup(node_t *node, entry_t *entry) {
    ngx_str_t name = entry->index.str;
    u_char frame[LENGTH_BYTES + 32 + NAME_BYTES_MAX], *end = frame + LENGTH_BYTES;
    entry->id = ++node->last_id;
    entry->notices = node->notices;
    entry->sent_at = ngx_current_msec;
    end = wire_varint(wire_varint(end, VARINT_TAG(REQUEST_ID)), entry->id);
    end = wire_varint(wire_varint(end, BYTES_TAG(REQUEST_CERTIFICATES)), (name.len < 0x80 ? 2 : 3) + name.len);
    end = wire_varint(wire_varint(end, BYTES_TAG(HOSTNAME)), name.len);
    end = ngx_cpymem(end, name.data, name.len);
    uint32_t length = htonl(end - frame - LENGTH_BYTES);
    ngx_memcpy(frame, &length, LENGTH_BYTES);
    if (send_all(node, frame, end - frame)) move(node, entry, SENT);
}

static bool on_notice(node_t *node, ngx_str_t message) {
    ngx_str_t name = ngx_null_string;
    for (field_t field; wire_next(&message, &field);) {
        if (field.number == CHANGED_NAME) name = field.bytes;
    }
    *(name.len ? &node->changed[notice_slot(name)] : &node->everything_changed) = ++node->notices;
    node->is_watching |= name.len == 0;
    return message.len == 0;
}

/* `entry` is NULL if the rejection concerns the connection or the notices. */
static void on_rejection(node_t *node, entry_t *entry, ngx_str_t message) {
    uint64_t code = 0;
    ngx_str_t reason = ngx_null_string;
    for (field_t field; wire_next(&message, &field);) {
        if (field.number == REJECTION_CODE) code = field.value;
        if (field.number == REJECTION_MESSAGE) reason = field.bytes;
    }
    if (!entry) {
        report(node, "connection refused", reason);
        disconnect(node);
    } else if (code == STALE && !has_passed(node->lost_at, LOOKUP_TIMEOUT_MS)) {
        /* A node that has just started is stale for a moment. */
        enqueue(node, entry);
        node->is_paused = true;
    } else if (code == MALFORMED) {
        /* A malformed name is the visitor's fault. */
        store(node, entry, NULL, false);
    } else {
        report(node, "lookup refused", reason);
        drop(node, entry);
    }
}

static entry_t *find_sent(node_t *node, uint64_t id) {
    ngx_queue_t *sent = &node->lists[SENT];
    for (ngx_queue_t *link = ngx_queue_head(sent); link != ngx_queue_sentinel(sent); link = ngx_queue_next(link)) {
        entry_t *entry = ngx_queue_data(link, entry_t, link);
        if (entry->id == id) return entry;
    }
    return NULL;
}

/* False if the message violates the protocol. */
static bool on_response(node_t *node, ngx_str_t message) {
    uint64_t id = 0;
    field_t outcome = {0};
    for (field_t field; wire_next(&message, &field);) {
        if (field.number == RESPONSE_ID) id = field.value;
        if (field.number == RESPONSE_REJECTION || field.number == RESPONSE_CERTIFICATES ||
            field.number == RESPONSE_CHANGED) {
            outcome = field;
        }
    }
    entry_t *entry = find_sent(node, id);
    if (message.len > 0 || (!entry && id > WATCH_ID)) return false;
    if (outcome.number == RESPONSE_REJECTION) {
        on_rejection(node, entry, outcome.bytes);
        return true;
    }
    if (!entry) return outcome.number == RESPONSE_CHANGED && on_notice(node, outcome.bytes);
    if (outcome.number != RESPONSE_CERTIFICATES) return false;
    site_t *site;
    bool is_wildcard;
    const char *problem = site_read(&node->sites, node->socket, outcome.bytes, &site, &is_wildcard);
    if (problem) {
        report(node, problem, entry->index.str);
        drop(node, entry);
    } else {
        store(node, entry, site, is_wildcard);
    }
    return true;
}

/* Handles the complete frames of the input, and keeps the rest. */
static bool on_input(node_t *node) {
    ngx_str_t rest = {node->input_length, node->input};
    while (rest.len >= LENGTH_BYTES) {
        uint32_t length;
        ngx_memcpy(&length, rest.data, LENGTH_BYTES);
        length = ntohl(length);
        if (length > RESPONSE_BYTES_MAX) return false;
        if (length > rest.len - LENGTH_BYTES) break;
        if (!on_response(node, (ngx_str_t){length, rest.data + LENGTH_BYTES})) return false;
        if (!node->connection) return true;
        rest = (ngx_str_t){rest.len - LENGTH_BYTES - length, rest.data + LENGTH_BYTES + length};
    }
    if (rest.data != node->input) ngx_memmove(node->input, rest.data, rest.len);
    node->input_length = rest.len;
    return true;
}

/* One read for each event, which is level-triggered: a burst of notices does not hold up the visitors. */
static void on_readable(ngx_event_t *event) {
    ngx_connection_t *connection = event->data;
    node_t *node = connection->data;
    size_t space = ngx_min(LENGTH_BYTES + RESPONSE_BYTES_MAX - node->input_length, 64 * 1024);
    ssize_t count = recv(connection->fd, node->input + node->input_length, space, 0);
    if (count < 0 && (ngx_socket_errno == NGX_EAGAIN || ngx_socket_errno == NGX_EINTR)) return;
    if (count <= 0) {
        if (!node->is_watching) report(node, "connection closed before the first response", text(""));
        disconnect(node);
    } else {
        node->input_length += count;
        if (!on_input(node)) {
            report(node, "the response is not in the plain protocol", text("is the edge node too old?"));
            disconnect(node);
        }
    }
    advance(node);
}

/* A Unix socket connects at once, or fails: a full backlog is EAGAIN. */
static void try_connect(node_t *node) {
    static const u_char opening[] = {
        'C', 'N', 'B', 1, 0, 0, 0, 4, VARINT_TAG(REQUEST_ID), WATCH_ID, BYTES_TAG(REQUEST_WATCH), 0,
    };
    node->tried_at = ngx_current_msec;
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    ngx_memcpy(address.sun_path, node->socket.data, node->socket.len);
    int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    bool is_connected = fd >= 0 && connect(fd, (struct sockaddr *)&address, sizeof address) == 0;
    if (!is_connected) report(node, "cannot connect", text(strerror(ngx_socket_errno)));
    ngx_connection_t *connection = is_connected ? ngx_get_connection(fd, ngx_cycle->log) : NULL;
    if (!connection) {
        if (fd >= 0) close(fd);
        node->is_paused = true;
        return;
    }
    node->connection = connection;
    connection->data = node;
    connection->read->log = connection->write->log = ngx_cycle->log;
    connection->read->handler = on_readable;
    if (ngx_add_event(connection->read, NGX_READ_EVENT, NGX_LEVEL_EVENT) != NGX_OK) {
        disconnect(node);
        return;
    }
    send_all(node, opening, sizeof opening);
}

/* Connects, sends what may be sent, and sets the timer. */
static void advance(node_t *node) {
    if (!node->connection && !node->is_paused) try_connect(node);
    /* After the time for a restart, visitors no longer wait for a node that is away. */
    bool is_away = !node->connection && has_passed(node->lost_at, LOOKUP_TIMEOUT_MS);
    for (list_t list = QUEUED_AGAIN; list <= QUEUED_NEW; list++) {
        for (entry_t *entry; (entry = first(node, list));) {
            if (is_away || ngx_queue_empty(&entry->visitors)) {
                drop(node, entry);
            } else if (!node->is_paused && node->lengths[SENT] < LOOKUPS_OPEN_MAX) {
                send_lookup(node, entry);
            } else {
                break;
            }
        }
    }
    bool is_busy = node->lengths[QUEUED_AGAIN] || node->lengths[QUEUED_NEW] || node->lengths[SENT];
    if (!is_busy && !node->is_paused) return;
    ngx_msec_t delay = is_busy ? RETRY_BUSY_MS : RETRY_IDLE_MS;
    if (node->timer.timer_set) {
        if ((ngx_msec_int_t)(node->timer.timer.key - ngx_current_msec) <= (ngx_msec_int_t)delay) return;
        ngx_del_timer(&node->timer);
    }
    ngx_add_timer(&node->timer, delay);
}

static void on_timer(ngx_event_t *timer) {
    node_t *node = timer->data;
    node->is_paused = false;
    for (list_t list = QUEUED_AGAIN; list <= SENT; list++) {
        ngx_queue_t *end = ngx_queue_sentinel(&node->lists[list]);
        for (ngx_queue_t *link = ngx_queue_next(end); link != end;) {
            entry_t *entry = ngx_queue_data(link, entry_t, link);
            link = ngx_queue_next(link);
            if (!has_passed(entry->queued_at, LOOKUP_TIMEOUT_MS)) continue;
            report(node, "lookup timed out", entry->index.str);
            /* Its time in the queue says nothing against the connection, whose end would empty the cache. */
            if (list == SENT && !has_passed(entry->sent_at, LOOKUP_TIMEOUT_MS)) {
                wake_visitors(entry, true);
                continue;
            }
            drop(node, entry);
            if (list == SENT) {
                disconnect(node);
                break;
            }
        }
    }
    advance(node);
}

/* === the interface === */

node_t *node_create(ngx_pool_t *pool, ngx_str_t socket) {
    node_t *node = ngx_pcalloc(pool, sizeof *node);
    if (!node) return NULL;
    node->socket = socket;
    node->last_id = WATCH_ID;
    ngx_rbtree_init(&node->names, &node->names_end, ngx_str_rbtree_insert_value);
    ngx_rbtree_init(&node->sites, &node->sites_end, ngx_str_rbtree_insert_value);
    for (list_t list = 0; list < LISTS; list++) {
        ngx_queue_init(&node->lists[list]);
    }
    return node;
}

bool node_has_socket(const node_t *node, ngx_str_t socket) {
    return ngx_memn2cmp(node->socket.data, socket.data, node->socket.len, socket.len) == 0;
}

/* The first use is in a worker, so the edge node sees the worker's user. */
static bool start(node_t *node, ngx_uint_t cache_entries) {
    node->cache_entries = cache_entries;
    node->lost_at = ngx_current_msec;
    node->logged_at = ngx_current_msec - LOG_PAUSE_MS;
    node->timer = (ngx_event_t){.data = node, .handler = on_timer, .log = ngx_cycle->log, .cancelable = 1};
    node->input = ngx_alloc(LENGTH_BYTES + RESPONSE_BYTES_MAX, ngx_cycle->log);
    return node->input;
}

void node_lookup(node_t *node, ngx_str_t name, ngx_uint_t cache_entries, lookup_t *lookup) {
    lookup->has_failed = true;
    if (!node->input && !start(node, cache_entries)) return;
    uint32_t hash = ngx_crc32_long(name.data, name.len);
    entry_t *entry = (entry_t *)ngx_str_rbtree_lookup(&node->names, &name, hash);
    if (entry && entry->list < QUEUED_AGAIN && is_valid(node, entry)) {
        move(node, entry, entry->list);
        lookup->has_failed = false;
        lookup->site = site_share(entry->site);
        return;
    }
    if (!entry) {
        entry = ngx_alloc(sizeof *entry + name.len, ngx_cycle->log);
        if (!entry) return;
        *entry = (entry_t){.index = {.node.key = hash, .str = {name.len, entry->name}}};
        ngx_memcpy(entry->name, name.data, name.len);
        ngx_queue_init(&entry->visitors);
        ngx_rbtree_insert(&node->names, &entry->index.node);
        append(node, entry, UNKNOWN);
    }
    if (entry->list < QUEUED_AGAIN) {
        entry->queued_at = ngx_current_msec;
        enqueue(node, entry);
    }
    ngx_queue_insert_tail(&entry->visitors, &lookup->link);
    lookup->is_waiting = true;
    /* A node that was away may have returned during the long pause. */
    if (!node->connection && has_passed(node->tried_at, RETRY_BUSY_MS)) node->is_paused = false;
    advance(node);
}

void lookup_end(lookup_t *lookup) {
    if (lookup->is_waiting) {
        ngx_queue_remove(&lookup->link);
    }
    site_release(lookup->site);
    lookup->is_waiting = false;
    lookup->site = NULL;
}

void node_close(node_t *node) {
    disconnect(node);
    for (list_t list = 0; list < LISTS; list++) {
        for (entry_t *entry; (entry = first(node, list));) drop(node, entry);
    }
    ngx_free(node->input);
    node->input = NULL;
}
