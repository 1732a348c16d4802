package httpx

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/quota"
)

// chargedRequest returns a request that is charged to the only caller of a ledger.
func chargedRequest(t *testing.T, l *quota.Ledger, body string) (*http.Request, *RequestCharge) {
	c := &RequestCharge{Charge: l.Account(quota.Caller{Kind: quota.User, Name: "ann"}).Charge()}
	return httptest.NewRequestWithContext(WithCharge(t.Context(), c), http.MethodGet, "/", strings.NewReader(body)), c
}

// smallLedger allows each caller 3.5 MiB for large requests.
func smallLedger() *quota.Ledger {
	return quota.NewLedger(quota.Limits{Clients: quota.Amounts{quota.Bytes: 8 << 20}}, nil)
}

// If uploads acquired memory incrementally as their bytes arrived, they would deadlock.
func TestReadBody_QueuesConcurrentUploads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, body := smallLedger(), strings.Repeat("x", 256<<10)
		done := make(chan error, 30)
		for range cap(done) {
			r, charge := chargedRequest(t, l, body)
			go func() {
				defer charge.Release()
				_, err := ReadBody(httptest.NewRecorder(), r, 1<<20, nil)
				time.Sleep(time.Millisecond)
				done <- err
			}()
		}
		for range cap(done) {
			require.NoError(t, <-done)
		}
	})
}

func TestCountValues_SkipsStringContents(t *testing.T) {
	for text, n := range map[string]int64{``: 0, `"a,b"`: 0, `{"a":"\\","b":"\",{"}`: 2, `[[[{},{}`: 6, `"\`: 0} {
		require.Equal(t, n, countValues([]byte(text)), text)
	}
}

// Browsers ignore a policy header that appears twice.
func TestForward_DoesNotDuplicateSecurityHeaders(t *testing.T) {
	other := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { SetSecurityHeaders(w.Header()) }))
	defer other.Close()
	w := httptest.NewRecorder()
	SetSecurityHeaders(w.Header())
	r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", http.NoBody)
	require.NoError(t, Forward(other.Client(), w, r, other.Listener.Addr().String(), ClockTimeout))
	require.Equal(t, sameOrigin, w.Header()["Cross-Origin-Resource-Policy"])
}
