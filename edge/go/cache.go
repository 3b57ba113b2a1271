// The node's answers by name, also for names that nothing serves.
//
// Invariant: no answer is used without the node's notices, or after a notice that concerns it. An answer that was
// requested before a notice arrived counts as older than the notice.

package cinnabar

import (
	"hash/maphash"
	"math"
	"strings"
	"sync"
	"time"
)

const (
	// Certificates begin and end without a notice.
	answerAgeMax = 2 * time.Second
	// Names that share a slot are requested more often.
	noticeSlots = 4096
	// Approximate memory of an entry without its name and certificates.
	entryBytes = 256
)

type cache struct {
	mu              sync.RWMutex
	entries         map[string]entry
	bytes, bytesMax int
	// The count of notices, and the numbers of the newest ones for everything and for names.
	notices, everything uint64
	slots               [noticeSlots]uint64
	seed                maphash.Seed
}

type entry struct {
	site *site
	stamp
}

// A stamp is the moment before a request.
type stamp struct {
	notices uint64
	time    time.Time
}

func newCache(bytesMax int) *cache {
	return &cache{entries: map[string]entry{}, bytesMax: bytesMax, everything: math.MaxUint64, seed: maphash.MakeSeed()}
}

// slot takes a name, an id, or a wildcard with or without its star.
func (c *cache) slot(name string) *uint64 {
	return &c.slots[maphash.String(c.seed, strings.TrimPrefix(name, "*"))%noticeSlots]
}

// changed takes a notice. The empty name, with which each watch begins, means everything.
func (c *cache) changed(name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.notices++
	if name == "" {
		c.everything = c.notices
	} else {
		*c.slot(name) = c.notices
	}
}

// disable ends all answers until the next watch begins.
func (c *cache) disable() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.everything = math.MaxUint64
}

// get returns the site, or nil and the stamp for put.
func (c *cache) get(name string, now time.Time) (*site, stamp) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	missed := stamp{c.notices, now}
	e, ok := c.entries[name]
	if !ok || now.Sub(e.time) >= answerAgeMax {
		return nil, missed
	}
	newest := max(c.everything, *c.slot(name), *c.slot(name[max(strings.IndexByte(name, '.'), 0):]))
	for _, k := range e.site.keys {
		newest = max(newest, *c.slot(k.id))
	}
	if newest > e.notices {
		return nil, missed
	}
	return e.site, stamp{}
}

func (c *cache) put(name string, s *site, requested stamp) {
	c.mu.Lock()
	defer c.mu.Unlock()
	weight := func(s *site) int { return entryBytes + len(name) + s.bytes }
	if old, ok := c.entries[name]; ok {
		c.bytes -= weight(old.site)
	}
	// Entries live for seconds, so a choice among them would save few requests.
	if c.bytes+weight(s) > c.bytesMax {
		c.entries, c.bytes = map[string]entry{}, 0
	}
	if weight(s) <= c.bytesMax {
		c.entries[name] = entry{s, requested}
		c.bytes += weight(s)
	}
}
