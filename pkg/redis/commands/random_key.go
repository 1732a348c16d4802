package commands

import (
	"math/rand/v2"
	"sync"

	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// keySampler draws keys without listing their database. It is safe for concurrent use.
//
// The cluster cannot find a key by its rank, and seeking to a random name would nearly always find the same few keys,
// because names share long prefixes. Each draw therefore takes one key from a page of a scan, and the next draw continues
// with the following page. That is uniform if the database fits in a page, and can reach every key of a larger one.
type keySampler struct {
	mu     sync.Mutex                       // guards starts
	starts [redisformat.NumDatabases]string // the key at which each database's next page begins
}

// RANDOMKEY
func (s *keySampler) randomKey(c *executor.Call) resp.Reply {
	c.RequireProxy()

	start := s.start(c.Database())
	name, next := drawKey(c, start)
	if name == nil && start != "" { // The keys from there on have been deleted.
		name, next = drawKey(c, "")
	}

	s.setStart(c.Database(), next)
	return name
}

// drawKey returns a name from the first page at or after start that has any, or nil. It also returns where that page ends.
func drawKey(c *executor.Call, start string) (name resp.Reply, next string) {
	for {
		page := c.List(executor.Listing{Pattern: "*", Start: start, Limit: minScanCount})
		switch {
		case len(page.Names) > 0:
			return page.Names[rand.IntN(len(page.Names))], page.Next
		case page.Next == "":
			return nil, ""
		}
		start = page.Next
	}
}

func (s *keySampler) start(db executor.Database) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.starts[db]
}

func (s *keySampler) setStart(db executor.Database, key string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.starts[db] = key
}
