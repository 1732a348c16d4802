package ledger

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// fakeServer serves the client API, with faults injected by the test.
type fakeServer struct {
	mu          sync.Mutex // guards the fields below
	seq         int
	items       map[string]wire.Item
	writes      int
	writeCounts map[string]int // write count per writer
	node        string
	// fault is called before every write and may call apply itself. If it returns true, the write is handled normally.
	fault func(s *fakeServer, w http.ResponseWriter, writes int, apply func()) (proceed bool)
	// stale makes every read return the key's previous value.
	stale  bool
	before map[string]wire.Item
}

func open(t *testing.T, fault func(*fakeServer, http.ResponseWriter, int, func()) bool) (*fakeServer, *Ledger) {
	t.Helper()
	s := &fakeServer{items: map[string]wire.Item{}, before: map[string]wire.Item{}, writeCounts: map[string]int{}, node: "app1", fault: fault}
	server := httptest.NewServer(s)
	t.Cleanup(server.Close)
	return s, New(Options{Target: server.URL, Writers: 2, Prefix: "p/", Padding: 10})
}

func (f *fakeServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	f.mu.Lock()
	defer f.mu.Unlock()
	key := strings.TrimPrefix(r.URL.Path, "/v1/kv/")
	items := f.items
	if f.stale && r.Method == http.MethodGet {
		items = f.before
	}
	it, exists := items[key]
	w.Header().Set(wire.HeaderNode, f.node)
	switch {
	case r.Method == http.MethodGet && !exists:
		httpx.WriteError(w, problem.Errorf(problem.NotFound, "no"))
		return
	case r.Method == http.MethodGet:
		w.Header().Set("ETag", it.ETag)
		_, _ = io.WriteString(w, *it.Value)
		return
	case r.Header.Get("If-Match") != "" && r.Header.Get("If-Match") != it.ETag, r.Header.Get("If-None-Match") != "" && exists:
		httpx.WriteError(w, problem.Errorf(problem.PreconditionFailed, "no"))
		return
	}
	body, _ := io.ReadAll(r.Body)
	values := map[string]string{key: string(body)}
	if r.Method == http.MethodPatch {
		values = map[string]string{}
		_ = json.Unmarshal(body, &values)
	}
	f.writes++
	for k := range values {
		f.writeCounts[k[:len("p/w0")]]++
	}
	apply := func() {
		f.seq++
		for k, v := range values {
			if current, exists := f.items[k]; exists {
				f.before[k] = current
			}
			f.items[k] = wire.Item{Key: k, Value: &v, ETag: fmt.Sprintf(`"%d"`, f.seq)}
		}
	}
	if f.fault != nil && !f.fault(f, w, f.writes, apply) {
		return
	}
	apply()
	w.Header().Set(wire.HeaderRevision, strconv.Itoa(f.seq))
	w.Header().Set("ETag", fmt.Sprintf(`"%d"`, f.seq))
	w.WriteHeader(http.StatusNoContent)
}

func (f *fakeServer) list() []wire.Item {
	f.mu.Lock()
	defer f.mu.Unlock()
	var all []wire.Item
	for _, it := range f.items {
		all = append(all, it)
	}
	return all
}

// write runs the ledger until the server has received n more writes, evenly divided among the writers.
func write(t *testing.T, s *fakeServer, l *Ledger, n int) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	s.mu.Lock()
	clear(s.writeCounts)
	s.mu.Unlock()
	wg.Go(func() { l.Run(ctx) })
	require.Eventually(t, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		for _, w := range l.writers {
			if s.writeCounts[strings.TrimSuffix(w.prefix, "/")] < n/len(l.writers) {
				return false
			}
		}
		return true
	}, 10*time.Second, time.Millisecond)
	cancel()
	wg.Wait()
}

func TestLedger_AcceptsCorrectServer(t *testing.T) {
	s, l := open(t, nil)
	write(t, s, l, 50)
	l.Check(s.list())
	write(t, s, l, 100)
	l.Check(s.list())
	require.Empty(t, l.Violations())
	require.GreaterOrEqual(t, l.Counts().Acknowledged, 100)
	require.Zero(t, l.Counts().Unknown)
	require.Positive(t, l.Counts().LongestGap)
	require.Greater(t, l.Counts().Checked, 150, "reads as well as writes")
	require.Zero(t, l.Counts().Undecided)
}

func TestLedger_LimitsNewKeys(t *testing.T) {
	s, l := open(t, nil)
	l.opts.KeyInterval = time.Hour
	write(t, s, l, 100)

	l.Check(s.list())
	require.Empty(t, l.Violations())
	require.LessOrEqual(t, len(s.list()), 4*l.opts.Writers, "a chain and three write-once keys each")
}

func TestLedger_AcceptsReportedFailures(t *testing.T) {
	s, l := open(t, func(_ *fakeServer, w http.ResponseWriter, n int, apply func()) bool {
		switch n % 7 {
		case 1:
			httpx.WriteError(w, problem.Errorf(problem.NoPrimary, "later"))
		case 2:
			httpx.WriteError(w, problem.Errorf(problem.OutcomeUnknown, "who knows"))
		case 3:
			apply()
			httpx.WriteError(w, problem.Errorf(problem.OutcomeUnknown, "who knows"))
		case 4:
			apply()
			panic(http.ErrAbortHandler)
		case 5:
			panic(http.ErrAbortHandler)
		default:
			return true
		}
		return false
	})
	write(t, s, l, 200)
	l.Check(s.list())
	require.Empty(t, l.Violations())
	require.Positive(t, l.Counts().Rejected)
	require.Positive(t, l.Counts().Unknown)
}

func TestLedger_DetectsIncorrectResponses(t *testing.T) {
	at := func(n int, fault func(s *fakeServer, w http.ResponseWriter, apply func()) bool) func(*fakeServer, http.ResponseWriter, int, func()) bool {
		return func(s *fakeServer, w http.ResponseWriter, now int, apply func()) bool {
			return now != n || fault(s, w, apply)
		}
	}
	for want, fault := range map[string]func(*fakeServer, http.ResponseWriter, int, func()) bool{
		"failed, but the key has no other writer": func(_ *fakeServer, w http.ResponseWriter, n int, apply func()) bool {
			if n%5 == 0 { // applied despite the rejection
				apply()
				httpx.WriteError(w, problem.Errorf(problem.NoPrimary, "later"))
			}
			return n%5 != 0
		},
		"revision 29 was acknowledged by app": at(30, func(s *fakeServer, w http.ResponseWriter, _ func()) bool {
			s.seq-- // reuse the previous revision
			s.node = "app2"
			w.Header().Set(wire.HeaderNode, "app2")
			return true
		}),
		"500 Internal Server Error": at(30, func(_ *fakeServer, w http.ResponseWriter, _ func()) bool {
			w.WriteHeader(http.StatusInternalServerError)
			return false
		}),
	} {
		s, l := open(t, fault)
		write(t, s, l, 300)
		require.True(t, slices.ContainsFunc(l.Violations(), func(v string) bool { return strings.Contains(v, want) }), "%s: %v", want, l.Violations())
	}
}

func TestCheck_DetectsCorruptState(t *testing.T) {
	other := "nobody's"
	for want, corrupt := range map[string]func(m map[string]wire.Item){
		"p/w0/once/3 was acknowledged or observed, but is missing":         func(m map[string]wire.Item) { delete(m, "p/w0/once/3") },
		"p/w0/pair/2/a and p/w0/pair/2/b: the write was applied partially": func(m map[string]wire.Item) { delete(m, "p/w0/pair/2/a") },
		"p/w1/chain: value …, but the key is missing":                      func(m map[string]wire.Item) { delete(m, "p/w1/chain") },
		`p/w1/once/3 holds "nobody's", which was never written`:            func(m map[string]wire.Item) { set(m, "p/w1/once/3", &other, "") },
		"p/w1/once/3 was written at ":                                      func(m map[string]wire.Item) { set(m, "p/w1/once/3", nil, `"7.7"`) },
		"p/w0/pair/2/b was written at ":                                    func(m map[string]wire.Item) { set(m, "p/w0/pair/2/b", nil, `"7.7"`) },
		"p/w0/chain: value … was written at":                               func(m map[string]wire.Item) { set(m, "p/w0/chain", nil, `"7.7"`) },
		"p/w0/other exists but was never written": func(m map[string]wire.Item) {
			m["p/w0/other"] = wire.Item{Key: "p/w0/other", Value: &other}
		},
		"p/w0/chain: value … was acknowledged, and": func(m map[string]wire.Item) { set(m, "p/w0/chain", &other, "") },
	} {
		s, l := open(t, nil)
		write(t, s, l, 60)
		l.Check(s.list())
		require.Empty(t, l.Violations())
		corrupt(s.items)
		l.Check(s.list())
		begin, end, _ := strings.Cut(want, "…")
		require.True(t, slices.ContainsFunc(l.Violations(), func(v string) bool {
			return strings.HasPrefix(v, begin) && strings.Contains(v, end)
		}), "%s: %v", want, l.Violations())
	}
}

// Reads of another writer's keys are checked only through the history, because the reader has no expected value.
func TestCheck_DetectsStaleReadAndLostWrite(t *testing.T) {
	for name, test := range map[string]struct {
		stale bool
		fault func(*fakeServer, http.ResponseWriter, int, func()) bool
	}{
		"a stale read": {stale: true},
		"a lost write": {fault: func(s *fakeServer, w http.ResponseWriter, n int, apply func()) bool {
			if n%20 == 0 {
				w.Header().Set(wire.HeaderRevision, strconv.Itoa(1000000+n))
				w.Header().Set("ETag", `"0.0"`)
				w.WriteHeader(http.StatusNoContent)
			}
			return n%20 != 0
		}},
	} {
		t.Run(name, func(t *testing.T) {
			s, l := open(t, test.fault)
			s.stale = test.stale
			write(t, s, l, 80)
			l.Check(s.list())
			require.True(t, slices.ContainsFunc(l.Violations(), func(v string) bool { return strings.Contains(v, "not linearizable") }), "%v", l.Violations())
			require.Positive(t, l.Counts().Checked)
		})
	}
}

func set(m map[string]wire.Item, key string, value *string, etag string) {
	it := m[key]
	if value != nil {
		it.Value = value
	}
	if etag != "" {
		it.ETag = etag
	}
	m[key] = it
}

func TestCheck_DetectsLateWrite(t *testing.T) {
	var delayedWrite func()
	s, l := open(t, func(_ *fakeServer, w http.ResponseWriter, n int, apply func()) bool {
		if n != 30 {
			return true
		}
		delayedWrite = apply
		httpx.WriteError(w, problem.Errorf(problem.OutcomeUnknown, "who knows"))
		return false
	})
	l.writers = l.writers[:1] // makes the 30th write one to a write-once key
	write(t, s, l, 60)
	l.Check(s.list())
	require.Empty(t, l.Violations())
	delayedWrite()
	l.Check(s.list())
	require.Len(t, l.Violations(), 1)
	require.Contains(t, l.Violations()[0], "was absent earlier but has reappeared")
}
