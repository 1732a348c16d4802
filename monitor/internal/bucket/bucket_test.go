package bucket

import (
	"io"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/fakebucket"
)

func TestClient_ReadsAndWritesConditionally(t *testing.T) {
	run(t, "a write needs the current ETag", func(t *testing.T, f *fixture) {
		write := func(etag, data string) bool {
			written, err := f.client.Write(t.Context(), tlsURL, etag, []byte(data))
			require.NoError(t, err)
			return written
		}
		read := func(want string) string {
			data, etag, err := f.client.Read(t.Context(), tlsURL)
			require.NoError(t, err)
			require.Equal(t, want, string(data))
			return etag
		}
		require.Empty(t, read(""))
		require.False(t, write(`"none"`, "a"))
		require.True(t, write("", "b"))
		first := read("b")
		require.False(t, write("", "c"))
		require.True(t, write(first, "d"))
		require.False(t, write(first, "e"))
		require.NotEqual(t, first, read("d"))
		require.EqualValues(t, 1, f.dials.Load())
	})
	run(t, "409 is a failed precondition", func(t *testing.T, f *fixture) {
		f.handler = func(w http.ResponseWriter, _ *http.Request) { reject(w, 409, "ConditionalRequestConflict", "") }
		written, err := f.client.Write(t.Context(), plainURL, "", []byte("a"))
		require.NoError(t, err)
		require.False(t, written)
	})
	run(t, "a large object is truncated", func(t *testing.T, f *fixture) {
		for _, size := range []int{maxResponse - 1, maxResponse, maxResponse + 1} {
			f.store.SetObjects(map[string][]byte{"/votes/prefix/object": make([]byte, size)})
			data, _, err := f.client.Read(t.Context(), plainURL)
			require.NoError(t, err)
			require.Len(t, data, min(size, maxResponse))
		}
	})
	run(t, "http needs permission", func(t *testing.T, f *fixture) {
		f.opts.AllowHTTP = false
		_, _, err := New(f.opts).Read(t.Context(), plainURL)
		require.ErrorContains(t, err, "must use https")
		require.Zero(t, f.dials.Load())
	})
	run(t, "a dial times out", func(t *testing.T, f *fixture) {
		f.net.CutBoth("monitor", "store")
		_, _, err := f.client.Read(t.Context(), plainURL)
		require.EqualError(t, err, "request to store timed out")
	})
	run(t, "the key file is read for each request", func(t *testing.T, f *fixture) {
		for n := range len(fakebucket.Key) + 1 { // A request may see any prefix of a file being written.
			require.NoError(t, os.WriteFile(f.opts.KeyFile, []byte(fakebucket.Key[:n]), 0o600))
			_, _, err := f.client.Read(t.Context(), plainURL)
			require.Equal(t, len(strings.Fields(fakebucket.Key[:n])) < 2, err != nil, "%d bytes: %v", n, err)
		}
	})
}

// The HTTP transport retries a read whose reused connection breaks before the response. It must not retry a write.
func TestWrite_IsNeverRetried(t *testing.T) {
	for name, response := range map[string]http.HandlerFunc{
		"broken connection": func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) },
		"redirect": func(w http.ResponseWriter, r *http.Request) {
			http.Redirect(w, r, "/votes/x", http.StatusTemporaryRedirect)
		},
		"408": func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(408) },
		"429": func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(429) },
		"503": func(w http.ResponseWriter, _ *http.Request) { reject(w, 503, "SlowDown", "") },
	} {
		run(t, name, func(t *testing.T, f *fixture) {
			var writes atomic.Int32
			f.handler = func(w http.ResponseWriter, r *http.Request) {
				if r.Method == http.MethodGet {
					f.store.ServeHTTP(w, r)
					return
				}
				writes.Add(1)
				_, _ = io.Copy(io.Discard, r.Body)
				response(w, r)
			}
			_, _, err := f.client.Read(t.Context(), plainURL)
			require.NoError(t, err)
			synctest.Wait()
			_, err = f.client.Write(t.Context(), plainURL, "", []byte("a"))
			require.Error(t, err)
			time.Sleep(time.Minute)
			require.EqualValues(t, 1, writes.Load())
			require.EqualValues(t, 1, f.dials.Load())
		})
	}
}
