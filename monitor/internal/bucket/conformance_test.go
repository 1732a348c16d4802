package bucket

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/fakebucket"
)

const bothSucceed = "the store accepted two writes conditional on the same ETag: use another store"

func (f *fixture) requireFlaw(url, want string) {
	f.t.Helper()
	flaw, err := f.client.Test(f.timeoutContext(), url)
	require.NoError(f.t, err)
	require.Equal(f.t, want, flaw)
}

func (f *fixture) requireInconclusive(want string) {
	f.t.Helper()
	flaw, err := f.client.Test(f.timeoutContext(), plainURL)
	require.Empty(f.t, flaw)
	requireAdvice(f.t, err, want)
}

// interceptWrite routes the nth PUT, counting from 1, to h and all other requests to the store.
func (f *fixture) interceptWrite(n int32, h http.HandlerFunc) {
	var writes atomic.Int32
	f.handler = func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut && writes.Add(1) == n {
			h(w, r)
			return
		}
		f.store.ServeHTTP(w, r)
	}
}

func TestConformance_DetectsFlaws(t *testing.T) {
	for name, speed := range map[string]struct {
		delay, interval, dial time.Duration
	}{
		"fast":                     {},
		"slow":                     {delay: 800 * time.Millisecond},
		"slow handshake":           {dial: 1500 * time.Millisecond},
		"one write a second":       {interval: time.Second},
		"slow, one write a second": {delay: 500 * time.Millisecond, interval: time.Second},
	} {
		for flaw, faults := range map[string]fakebucket.Faults{
			"":          {},
			bothSucceed: {CheckBeforeBody: true},
			"the store ignores If-None-Match: use another store": {IgnoreIfNoneMatch: true},
		} {
			run(t, name, func(t *testing.T, f *fixture) {
				faults.Delay, faults.WriteInterval, f.dialDelay = speed.delay, speed.interval, speed.dial
				f.store.SetFaults(faults)
				f.requireFlaw(plainURL, flaw)
			})
		}
	}
	run(t, "no conditions", func(t *testing.T, f *fixture) {
		f.store.SetFaults(fakebucket.Faults{IgnoreConditions: true})
		f.requireFlaw(plainURL, "the store ignores If-Match: use another store")
		require.Empty(t, f.store.Objects())
	})
	run(t, "TLS and proxies send the headers before the body", func(t *testing.T, f *fixture) {
		f.store.SetFaults(fakebucket.Faults{CheckBeforeBody: true})
		f.requireFlaw(tlsURL, bothSucceed)
		tunnels := f.useProxy()
		f.requireFlaw(tlsURL, bothSucceed)
		require.Positive(t, tunnels.Load())
	})
}

// The store checks a precondition after the body, and commits a moment later without checking again.
func TestConformance_DetectsSimultaneousWinners(t *testing.T) {
	const gap = 5 * time.Millisecond
	for name, speed := range map[string]struct{ delay, dial time.Duration }{
		"fast": {}, "slow": {delay: time.Second}, "slow handshake": {dial: 1500 * time.Millisecond},
	} {
		run(t, name, func(t *testing.T, f *fixture) {
			f.dialDelay = speed.dial
			f.store.SetFaults(fakebucket.Faults{Delay: speed.delay})
			f.requireFlaw(tlsURL, "")
			f.store.SetFaults(fakebucket.Faults{Delay: speed.delay, CommitGap: gap})
			f.requireFlaw(tlsURL, bothSucceed)
		})
	}
	run(t, "unquoted", func(t *testing.T, f *fixture) {
		f.store.SetFaults(fakebucket.Faults{UnquotedETags: true, CommitGap: gap})
		f.requireFlaw(plainURL, bothSucceed)
	})
	run(t, "only in a late round", func(t *testing.T, f *fixture) {
		f.interceptWrite(20, func(w http.ResponseWriter, r *http.Request) {
			f.store.SetFaults(fakebucket.Faults{CommitGap: gap})
			f.store.ServeHTTP(w, r)
		})
		f.requireFlaw(plainURL, bothSucceed)
	})
}

// The sixth and seventh writes are the first simultaneous ones.
func TestConformance_RepeatsRoundWithoutWinner(t *testing.T) {
	for status, code := range map[int]string{409: "ConditionalRequestConflict", 503: "SlowDown"} {
		run(t, code, func(t *testing.T, f *fixture) {
			rejectUntil := func(last int32) {
				var writes atomic.Int32
				f.handler = func(w http.ResponseWriter, r *http.Request) {
					if r.Method == http.MethodPut {
						if n := writes.Add(1); n >= 6 && n <= last {
							reject(w, status, code, "")
							return
						}
					}
					f.store.ServeHTTP(w, r)
				}
			}

			rejectUntil(7)
			f.requireFlaw(plainURL, "")
			rejectUntil(1000)
			f.requireInconclusive(code)
			rejectUntil(7)
			f.store.SetFaults(fakebucket.Faults{CommitGap: time.Millisecond})
			f.requireFlaw(plainURL, bothSucceed)
		})
	}
}

func TestConformance_AcceptsSerializedWriters(t *testing.T) {
	for _, status := range []int{0, 409, 429} { // With 0, the second writer waits.
		run(t, fmt.Sprint(status), func(t *testing.T, f *fixture) {
			f.store.SetFaults(fakebucket.Faults{CheckBeforeBody: true, Delay: 100 * time.Millisecond})
			lock := make(chan struct{}, 1)
			f.handler = func(w http.ResponseWriter, r *http.Request) {
				if status != 0 && len(lock) > 0 {
					w.WriteHeader(status)
					return
				}
				lock <- struct{}{}
				defer func() { <-lock }()
				f.store.ServeHTTP(w, r)
			}
			f.requireFlaw(plainURL, "")
		})
	}
}

func TestConformance_AcceptsCloseAfterRejection(t *testing.T) {
	run(t, "as MinIO", func(t *testing.T, f *fixture) {
		var closed sync.Map // keyed by client address
		f.handler = func(w http.ResponseWriter, r *http.Request) {
			if _, isClosed := closed.Load(r.RemoteAddr); isClosed {
				panic(http.ErrAbortHandler)
			}
			response := httptest.NewRecorder()
			f.store.ServeHTTP(response, r)
			if response.Code == http.StatusPreconditionFailed {
				closed.Store(r.RemoteAddr, true)
			}
			w.Header().Set("ETag", response.Header().Get("ETag"))
			w.WriteHeader(response.Code)
			_, _ = response.Body.WriteTo(w)
		}
		f.requireFlaw(plainURL, "")
		require.Empty(t, f.store.Objects())
	})
}

// The conformance test begins with five writes. Whichever is disrupted, a correct store is never reported as flawed, and a
// flawed one never passes.
func TestConformance_NeverMisjudgesDisruptedWrite(t *testing.T) {
	for n := int32(1); n <= 5; n++ {
		run(t, fmt.Sprint("lost response ", n), func(t *testing.T, f *fixture) {
			for _, flawed := range []bool{false, true} {
				f.store.SetFaults(fakebucket.Faults{CheckBeforeBody: flawed})
				f.interceptWrite(n, func(_ http.ResponseWriter, r *http.Request) {
					f.store.ServeHTTP(httptest.NewRecorder(), r)
					<-r.Context().Done()
				})
				if flawed && n == 5 {
					f.requireFlaw(plainURL, bothSucceed)
				} else {
					f.requireInconclusive("timed out")
				}
			}
		})
		run(t, fmt.Sprint("SlowDown ", n), func(t *testing.T, f *fixture) {
			for _, flaw := range []string{"", bothSucceed} {
				f.store.SetFaults(fakebucket.Faults{CheckBeforeBody: flaw != ""})
				f.interceptWrite(n, func(w http.ResponseWriter, _ *http.Request) { reject(w, 503, "SlowDown", "") })
				f.requireFlaw(plainURL, flaw)
			}
		})
		run(t, fmt.Sprint("deleted before ", n), func(t *testing.T, f *fixture) {
			f.interceptWrite(n, func(w http.ResponseWriter, r *http.Request) {
				f.store.SetObjects(nil)
				f.store.ServeHTTP(w, r)
			})
			flaw, _ := f.client.Test(f.timeoutContext(), plainURL)
			require.Empty(t, flaw)
		})
	}
}

// MinIO accepts If-Match for a missing object. A delayed DELETE from the previous test must not make that look like a
// flaw.
func TestConformance_ToleratesDeletedObject(t *testing.T) {
	run(t, "as MinIO", func(t *testing.T, f *fixture) {
		f.interceptWrite(5, func(w http.ResponseWriter, r *http.Request) {
			f.store.SetObjects(nil)
			f.store.SetFaults(fakebucket.Faults{IgnoreConditions: true})
			defer f.store.SetFaults(fakebucket.Faults{})
			f.store.ServeHTTP(w, r)
		})
		f.requireFlaw(plainURL, "")
	})
}

func TestConformance_ExplainsInconclusiveResult(t *testing.T) {
	for want, response := range map[string]func(w http.ResponseWriter){
		"throttling":                     func(w http.ResponseWriter) { w.WriteHeader(429) },
		"not support conditional writes": func(w http.ResponseWriter) { reject(w, 501, "NotImplemented", "") },
		"with a matching ETag":           func(w http.ResponseWriter) { reject(w, 412, "PreconditionFailed", "") },
	} {
		run(t, want, func(t *testing.T, f *fixture) {
			f.handler = func(w http.ResponseWriter, r *http.Request) {
				if r.Header.Get("If-Match") == "" {
					f.store.ServeHTTP(w, r)
					return
				}
				_, _ = io.Copy(io.Discard, r.Body)
				response(w)
			}
			f.requireInconclusive(want)
		})
	}
	run(t, "a cache", func(t *testing.T, f *fixture) {
		f.handler = func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodGet {
				reject(w, 404, "NoSuchKey", "")
				return
			}
			f.store.ServeHTTP(w, r)
		}
		f.requireInconclusive("returned stale data")
	})
}

func TestConformance_HasNoSideEffects(t *testing.T) {
	run(t, "the test object is deleted if permitted", func(t *testing.T, f *fixture) {
		f.handler = func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodDelete {
				reject(w, 403, "AccessDenied", "")
				return
			}
			f.store.ServeHTTP(w, r)
		}
		f.requireFlaw(plainURL, "")
		require.Len(t, f.store.Objects(), 1)
		f.handler = nil
		f.store.SetFaults(fakebucket.Faults{WriteInterval: time.Second})
		f.requireFlaw(plainURL, "")
		require.Empty(t, f.store.Objects())
	})
	run(t, "reads keep their connection", func(t *testing.T, f *fixture) {
		var remoteAddrs sync.Map
		f.handler = func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/votes/vote" {
				remoteAddrs.Store(r.RemoteAddr, true)
			}
			f.store.ServeHTTP(w, r)
		}
		var tests sync.WaitGroup
		tests.Go(func() { _, _ = f.client.Test(t.Context(), plainURL) })
		for range 10 {
			_, _, err := f.client.Read(t.Context(), "http://store/votes/vote")
			require.NoError(t, err)
			time.Sleep(70 * time.Millisecond)
		}
		tests.Wait()
		connections := 0
		for range remoteAddrs.Range {
			connections++
		}
		require.Equal(t, 1, connections)
		require.Equal(t, 1, f.net.OpenConnections())
	})
}

// requireCompareAndSwap asserts that a write with the current ETag succeeds exactly once.
func (f *fixture) requireCompareAndSwap() {
	f.t.Helper()
	f.store.SetObjects(map[string][]byte{"/votes/prefix/object": []byte("old")})
	_, etag, err := f.client.Read(f.t.Context(), plainURL)
	require.NoError(f.t, err)
	for _, want := range []bool{true, false} {
		written, err := f.client.Write(f.t.Context(), plainURL, etag, []byte("new"))
		require.NoError(f.t, err)
		require.Equal(f.t, want, written)
	}
}

func TestConformance_SelectsETagQuoting(t *testing.T) {
	for name, objects := range map[string]map[string][]byte{"empty": nil, "leftover object": {"/votes/prefix/object": {1}}} {
		run(t, name, func(t *testing.T, f *fixture) {
			for _, unquoted := range []bool{true, true, false} {
				f.store.SetObjects(objects)
				f.store.SetFaults(fakebucket.Faults{UnquotedETags: unquoted, Delay: 700 * time.Millisecond})
				f.requireFlaw(plainURL, "")
				f.requireCompareAndSwap()
			}
		})
	}
	run(t, "unquoted and not atomic", func(t *testing.T, f *fixture) {
		f.store.SetFaults(fakebucket.Faults{UnquotedETags: true, CheckBeforeBody: true})
		f.requireFlaw(plainURL, bothSucceed)
	})
}

// The store ignores an unquoted If-Match and spuriously rejects the test's first write.
func TestConformance_KeepsQuotingAfterFailure(t *testing.T) {
	run(t, "unquoted is ignored", func(t *testing.T, f *fixture) {
		var writes atomic.Int32
		f.handler = func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPut && writes.Add(1) == 1 {
				reject(w, 412, "PreconditionFailed", "")
				return
			}
			if !strings.HasPrefix(r.Header.Get("If-Match"), `"`) {
				r.Header.Del("If-Match")
			}
			f.store.ServeHTTP(w, r)
		}
		f.requireFlaw(plainURL, "the store ignores If-Match: use another store")
		f.requireCompareAndSwap()
		f.requireFlaw(plainURL, "")
	})
}
