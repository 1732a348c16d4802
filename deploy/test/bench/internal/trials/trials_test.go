package trials

import (
	"errors"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/pkg/transport/wire"
)

func TestKinds_InjectAndRevert(t *testing.T) {
	for kind, want := range map[string]string{
		"kill":       "kill app1, start app1, ready ",
		"stop":       "stop app1, cont app1, ready ",
		"cut":        "cut app1, heal app1, ready ",
		"term":       "terminate app1, start app1, ready ",
		"switchover": "switchover app1, ready ",
	} {
		t.Run(kind, func(t *testing.T) {
			s := newStore()
			opts := options(s, kind)
			opts.SettleTime = 0
			trials, err := run(t, partitionableStore{s}, opts)
			require.NoError(t, err)
			require.Equal(t, want, strings.Join(s.calls, ", "))
			require.Equal(t, []string{"app1", "app2"}, []string{trials[0].Victim, trials[0].Successor})
			// Load continues throughout a lasting fault. Each writer step takes 2 to 3ms.
			steps := 1 + int(opts.Downtime/(3*time.Millisecond))
			require.Equal(t, opts.Kind.Sustained, trials[0].Writes/opts.Writers > steps, "%d writes", trials[0].Writes)
		})
	}
	require.Equal(t, []string{"kill", "stop", "cut", "term", "switchover", "both", "witness"}, KindNames())
}

func TestRun_CleanFailover(t *testing.T) {
	s := newStore()
	trials, err := run(t, s, func() Options { o := options(s, "kill"); o.Trials = 2; return o }())
	require.NoError(t, err)
	require.Len(t, trials, 2)
	require.Equal(t, "app2", trials[1].Victim)
	for _, tr := range trials {
		require.Zero(t, tr.Failed, tr.Examples)
		require.False(t, tr.HasViolations(), "%+v", tr)
		for _, pause := range append([]float64{tr.WritePause, tr.ReadPause, tr.Outage}, tr.Pauses...) {
			require.InDelta(t, 51, pause, 3)
		}
		require.Len(t, tr.Pauses, 7)
		require.InDelta(t, 2, tr.BaselinePause, 1)
		require.Positive(t, tr.Replays)
		require.Positive(t, tr.Reads)
		require.Greater(t, tr.Writes, tr.Replays)
	}
	require.Empty(t, s.keys, "a trial leaves nothing behind")
}

// failing overrides the response to every nth write.
func failing(n int, response func(*fakeStore, call.Request) call.Response) func(*fakeStore, call.Request) (call.Response, bool) {
	writes := 0
	return func(s *fakeStore, req call.Request) (call.Response, bool) {
		if req.Method == http.MethodGet {
			return call.Response{}, false
		}
		writes++
		if writes%n != 0 {
			return call.Response{}, false
		}
		return response(s, req), true
	}
}

func TestRun_FailuresAreNotViolations(t *testing.T) {
	reject := func(*fakeStore, call.Request) call.Response {
		return call.Response{Status: 503, Code: "no_primary", Detail: "later"}
	}
	lose := func(*fakeStore, call.Request) call.Response {
		return call.Response{Code: call.NoResponse, MaybeApplied: true}
	}
	loseApplied := func(s *fakeStore, req call.Request) call.Response {
		s.execute(req)
		return call.Response{Code: call.NoResponse, MaybeApplied: true}
	}
	for name, c := range map[string]struct {
		code     string
		response func(*fakeStore, call.Request) call.Response
	}{
		"refused":      {"no_primary", reject},
		"lost":         {"no_answer", lose},
		"lost applied": {"no_answer", loseApplied},
		"no code":      {"http_500", func(*fakeStore, call.Request) call.Response { return call.Response{Status: 500} }},
	} {
		t.Run(name, func(t *testing.T) {
			s := newStore()
			s.intercept = failing(7, c.response)
			tr := runOne(t, s)
			require.Positive(t, tr.Failed)
			require.Equal(t, map[string]int{c.code: tr.Failed}, tr.Codes)
			require.Len(t, tr.Examples, maxTrialExamples)
			require.Contains(t, tr.Examples[0], "PUT b/0/w")
			require.Contains(t, tr.Examples[0], ": "+c.code+": ")
			require.False(t, tr.HasViolations(), "%+v", tr)
		})
	}
}

func TestRun_RetriesUnknownOutcomeWithKey(t *testing.T) {
	for _, applied := range []bool{false, true} {
		s := newStore()
		calls := 0
		lose := failing(7, func(s *fakeStore, req call.Request) call.Response {
			key := req.ID
			if key == "" {
				key = "us1." + strconv.Itoa(s.seq) + req.Key
			}
			if applied {
				req.ID = key
				s.execute(req)
			}
			return call.Response{Status: 504, Code: "outcome_unknown", Key: key, MaybeApplied: true}
		})
		s.intercept = func(s *fakeStore, req call.Request) (call.Response, bool) {
			if strings.HasPrefix(req.ID, "us1.") {
				calls++
				return call.Response{}, false
			}
			return lose(s, req)
		}
		tr := runOne(t, s)
		require.Positive(t, calls)
		require.GreaterOrEqual(t, tr.Codes["outcome_unknown"], calls)
		require.False(t, tr.HasViolations(), "%+v", tr)
	}
}

func TestRun_DetectsLostAndDuplicatedWrites(t *testing.T) {
	const counter, once = "b/0/w0/counter", "b/0/w1/once/"
	for name, c := range map[string]struct {
		onFailover              func(*fakeStore)
		lost, duplicated, stale string
	}{
		"write lost":         {onFailover: func(s *fakeStore) { delete(s.keys, once+"0") }, lost: once + "0: value 0 was acknowledged, but the key is missing"},
		"write changed":      {onFailover: func(s *fakeStore) { s.set(once+"0", "7") }, lost: once + `0: value 0 was acknowledged, but found "7"`},
		"write duplicated":   {onFailover: func(s *fakeStore) { s.set(once+"0", "0") }, duplicated: once + "0: value 0 was written as "},
		"counter lost":       {onFailover: func(s *fakeStore) { delete(s.keys, counter) }, lost: counter + ": value "},
		"counter regressed":  {onFailover: func(s *fakeStore) { s.set(counter, "1") }, lost: counter + ": value "},
		"counter jumped":     {onFailover: func(s *fakeStore) { s.set(counter, "999") }, duplicated: counter + ": value 999 was applied twice"},
		"counter duplicated": {onFailover: func(s *fakeStore) { s.set(counter, s.keys[counter].value) }, duplicated: counter + ": value "},
		"unexpected key":     {onFailover: func(s *fakeStore) { s.set("b/0/x", "1") }, duplicated: "b/0/x exists, but no write to it was acknowledged"},
	} {
		t.Run(name, func(t *testing.T) {
			s := newStore()
			s.onFailover = c.onFailover
			tr := runOne(t, s, func(o *Options) { o.Writers = 2; o.Cooldown = 500 * time.Millisecond })
			require.True(t, tr.HasViolations())
			for want, got := range map[string][]string{c.lost: tr.Lost, c.duplicated: tr.Duplicated} {
				if want != "" {
					require.Contains(t, strings.Join(got, "\n"), want)
				}
			}
			if c.lost == "" {
				require.Empty(t, tr.Lost)
			}
			if c.duplicated == "" {
				require.Empty(t, tr.Duplicated)
			}
		})
	}
}

func TestRun_DetectsMissingDeduplication(t *testing.T) {
	s := newStore()
	s.intercept = func(s *fakeStore, req call.Request) (call.Response, bool) {
		req.ID = ""
		return s.execute(req), true
	}
	tr := runOne(t, s)
	require.Contains(t, strings.Join(tr.Duplicated, "\n"), "was re-evaluated and rejected")
	require.Contains(t, strings.Join(tr.Duplicated, "\n"), "was applied as ")
	require.Positive(t, tr.Codes["precondition_failed"])
}

func TestRun_DetectsAppliedRejection(t *testing.T) {
	s := newStore()
	s.intercept = failing(20, func(s *fakeStore, req call.Request) call.Response {
		if req.IfMatch == "" {
			return s.execute(req)
		}
		s.execute(req)
		return call.Response{Status: http.StatusPreconditionFailed, Code: "precondition_failed"}
	})
	tr := runOne(t, s, func(o *Options) { o.IdempotencyKeys = false })
	require.Contains(t, strings.Join(tr.Duplicated, "\n"), "or despite a rejection")
	require.Equal(t, tr.Failed, tr.Codes["precondition_failed"])
	require.Positive(t, tr.Failed)
}

func TestRun_DetectsStaleRead(t *testing.T) {
	s := newStore()
	old := map[string]entry{}
	s.intercept = func(s *fakeStore, req call.Request) (call.Response, bool) {
		e, ok := old[req.Key]
		if req.Method == http.MethodGet && ok && s.primary == "app2" {
			return call.Response{Status: 200, ETag: e.etag, Body: []byte(e.value)}, true
		}
		if _, kept := old[req.Key]; !kept && s.primary == "app1" {
			old[req.Key] = s.keys[req.Key] // the value before this request
		}
		return call.Response{}, false
	}
	s.onFailover = func(s *fakeStore) {
		for k := range old {
			old[k] = entry{"0", `"1.0"`}
		}
	}
	tr := runOne(t, s)
	require.Contains(t, strings.Join(tr.Stale, "\n"), "was acknowledged before the read, which returned 0")
	require.Empty(t, tr.Lost)
}

func TestRun_DetectsReadOfUnwrittenValue(t *testing.T) {
	s := newStore()
	s.intercept = func(s *fakeStore, req call.Request) (call.Response, bool) {
		return call.Response{Status: 200, Body: []byte("999")}, req.Method == http.MethodGet && s.primary == "app2"
	}
	tr := runOne(t, s)
	require.Contains(t, strings.Join(tr.Stale, "\n"), "the read returned 999, but the highest value written was ")
	require.Empty(t, tr.Lost)
}

func TestRun_WithoutPreconditionsOrIdempotencyKeys(t *testing.T) {
	s := newStore()
	s.intercept = failing(9, func(s *fakeStore, req call.Request) call.Response {
		s.execute(req)
		return call.Response{Code: call.NoResponse, MaybeApplied: true}
	})
	tr := runOne(t, s, func(o *Options) { o.IdempotencyKeys, o.Conditional = false, false })
	require.False(t, tr.HasViolations(), "retrying a write after a lost response is not a violation: %+v", tr)
	require.Zero(t, tr.Replays)
	require.Positive(t, tr.Failed)
}

func TestRun_FatalErrors(t *testing.T) {
	for want, prepare := range map[string]func(*fakeStore, *Options){
		"no node took over from app1 within 5s: no primary is serving": func(s *fakeStore, _ *Options) { s.noFailover = true },
		"a client was not served again within 5s; last error: ": func(s *fakeStore, _ *Options) {
			s.onFailover = func(s *fakeStore) {
				s.intercept = func(*fakeStore, call.Request) (call.Response, bool) {
					return call.Response{Status: 503, Code: "overloaded"}, true
				}
			}
		},
		`holds "x", which was never written`: func(s *fakeStore, _ *Options) {
			s.intercept = func(_ *fakeStore, req call.Request) (call.Response, bool) {
				return call.Response{Status: 200, Body: []byte("x")}, req.Method == http.MethodGet
			}
		},
		"read everything back: the replicas differ": func(s *fakeStore, _ *Options) {
			s.items = func([]wire.Item) ([]wire.Item, error) { return nil, errors.New("the replicas differ") }
		},
		"find the primary: no primary is serving": func(s *fakeStore, o *Options) {
			o.SettleTime, s.down = 0, true
		},
		"*trials.fakeStore does not support partitions":    func(_ *fakeStore, o *Options) { o.Kind = KindByName("cut") },
		"*trials.fakeStore does not have several monitors": func(_ *fakeStore, o *Options) { o.Kind = KindByName("both") },
		"*trials.fakeStore does not support switchover":    func(_ *fakeStore, o *Options) { o.Kind = KindByName("switchover") },
	} {
		t.Run(want, func(t *testing.T) {
			s := newStore()
			opts := options(s, "kill")
			prepare(s, &opts)
			_, err := run(t, s, opts)
			require.ErrorContains(t, err, "trial 1: ")
			require.ErrorContains(t, err, want)
		})
	}
}

func TestRun_FailsOnHungRequest(t *testing.T) {
	s := newStore()
	s.onFailover = func(s *fakeStore) {
		time.AfterFunc(20*time.Millisecond, func() { // after every worker was served, but before the trial ends
			s.mu.Lock()
			s.down = true
			s.mu.Unlock()
		})
	}
	_, err := run(t, s, options(s, "kill"))
	require.ErrorContains(t, err, "a request did not complete within 5s")
}
