package trials

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/pkg/transport/wire"
)

const (
	latency  = time.Millisecond
	takeover = 50 * time.Millisecond
)

// fakeStore is an unreplicated fake cluster that buffers requests during a failover, like a good proxy. Tests can make
// it misbehave.
type fakeStore struct {
	mu      sync.Mutex // guards the fields below
	keys    map[string]entry
	ids     map[string]string // idempotency key to ETag
	seq     int
	primary string
	down    bool
	calls   []string

	onFailover func(*fakeStore)                                     // called when the new primary takes over
	intercept  func(*fakeStore, call.Request) (call.Response, bool) // overrides the response
	items      func([]wire.Item) ([]wire.Item, error)
	noFailover bool // failover never completes
}

type entry struct{ value, etag string }

func newStore() *fakeStore {
	return &fakeStore{keys: map[string]entry{}, ids: map[string]string{}, primary: "app1"}
}

// Open returns a caller for the store.
func (s *fakeStore) Open() call.Caller { return fakeCaller{s} }

type fakeCaller struct{ *fakeStore }

func (fakeCaller) Close() {}

func (c fakeCaller) Call(ctx context.Context, req call.Request) call.Response {
	time.Sleep(latency)
	s := c.fakeStore
	for {
		s.mu.Lock()
		if !s.down {
			break
		}
		s.mu.Unlock()
		if sleep(ctx, latency) != nil {
			return call.Response{Code: "no_primary"}
		}
	}
	defer s.mu.Unlock()
	if s.intercept != nil {
		if resp, ok := s.intercept(s, req); ok {
			return resp
		}
	}
	return s.execute(req)
}

func (s *fakeStore) execute(req call.Request) call.Response {
	old, exists := s.keys[req.Key]
	etag, known := s.ids[req.ID]
	switch {
	case req.Method == http.MethodGet && !exists:
		return call.Response{Status: http.StatusNotFound, Code: "not_found"}
	case req.Method == http.MethodGet:
		return call.Response{Status: http.StatusOK, ETag: old.etag, Body: []byte(old.value)}
	case req.ID != "" && known:
		return call.Response{Status: http.StatusNoContent, ETag: etag}
	case req.IfMatch != "" && req.IfMatch != old.etag, req.IfAbsent && exists:
		return call.Response{Status: http.StatusPreconditionFailed, Code: "precondition_failed"}
	}
	etag = s.set(req.Key, string(req.Body))
	if req.ID != "" {
		s.ids[req.ID] = etag
	}
	return call.Response{Status: http.StatusNoContent, ETag: etag}
}

func (s *fakeStore) set(key, value string) (etag string) {
	s.seq++
	etag = fmt.Sprintf(`"1.%d"`, s.seq)
	s.keys[key] = entry{value, etag}
	return etag
}

func (s *fakeStore) Primary(context.Context) (string, string, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.down {
		return "", "", errors.New("no primary is serving")
	}
	return s.primary, "", nil
}

func (s *fakeStore) record(what, name string) { s.calls = append(s.calls, what+" "+name) }

// inject takes the primary down and schedules a failover.
func (s *fakeStore) inject(what, name string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.record(what, name)
	s.down = true
	if s.noFailover {
		return nil
	}
	time.AfterFunc(takeover, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.down = false
		s.primary = map[string]string{"app1": "app2", "app2": "app1"}[name]
		if s.onFailover != nil {
			s.onFailover(s)
		}
	})
	return nil
}

func (s *fakeStore) revert(what, name string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.record(what, name)
	return nil
}

func (s *fakeStore) Kill(name string) error          { return s.inject("kill", name) }
func (s *fakeStore) Terminate(name string) error     { return s.inject("terminate", name) }
func (s *fakeStore) Suspend(name string) error       { return s.inject("stop", name) }
func (s *fakeStore) Start(name string) error         { return s.revert("start", name) }
func (s *fakeStore) Resume(name string) error        { return s.revert("cont", name) }
func (s *fakeStore) WaitReady(context.Context) error { return s.revert("ready", "") }
func (s *fakeStore) Remove(_ context.Context, keys []string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, k := range keys {
		delete(s.keys, k)
	}
	return nil
}

func (s *fakeStore) Items(_ context.Context, prefix string) (all []wire.Item, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for k, e := range s.keys {
		if strings.HasPrefix(k, prefix) {
			all = append(all, wire.Item{Key: k, Value: &e.value, ETag: e.etag})
		}
	}
	if s.items != nil {
		return s.items(all)
	}
	return all, nil
}

// partitionableStore is a store that supports partitions and switchover.
type partitionableStore struct{ *fakeStore }

func (s partitionableStore) Partition(name string) error { return s.inject("cut", name) }
func (s partitionableStore) Heal(name string) error      { return s.revert("heal", name) }
func (s partitionableStore) Switchover(context.Context) error {
	return s.inject("switchover", s.primary)
}

func options(s *fakeStore, kind string) Options {
	return Options{
		Kind: KindByName(kind), Trials: 1, Writers: 4, Readers: 3, SettleTime: 100 * time.Millisecond, Downtime: time.Second,
		Cooldown: 50 * time.Millisecond, ThinkTime: time.Millisecond, Timeout: 5 * time.Second,
		Prefix: "b/", Open: s.Open, IdempotencyKeys: true, Conditional: true,
	}
}

// run runs the trials with synctest's fake clock.
func run(t *testing.T, c Cluster, opts Options) (trials []Trial, err error) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		err = Run(t.Context(), c, opts, func(result Trial) { trials = append(trials, result) })
	})
	return trials, err
}

// runOne runs a single kill trial, which must succeed.
func runOne(t *testing.T, s *fakeStore, change ...func(*Options)) Trial {
	t.Helper()
	opts := options(s, "kill")
	for _, c := range change {
		c(&opts)
	}
	trials, err := run(t, s, opts)
	require.NoError(t, err)
	require.Len(t, trials, 1)
	return trials[0]
}
