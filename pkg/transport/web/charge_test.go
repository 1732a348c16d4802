package web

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

// smallLedger lets one caller have 3.5 MiB for large requests.
func smallLedger() *quota.Ledger {
	return quota.NewLedger(quota.Limits{Clients: quota.Amounts{quota.Bytes: 8 << 20}}, nil)
}

// If each took its memory as its bytes arrive, they would all wait for each other.
func TestManyUploadsAreServedInTurn(t *testing.T) {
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

func TestValuesAreCounted(t *testing.T) {
	for text, n := range map[string]int64{``: 0, `"a,b"`: 0, `{"a":"\\","b":"\",{"}`: 2, `[[[{},{}`: 6, `"\`: 0} {
		require.Equal(t, n, countValues([]byte(text)), text)
	}
}

func TestAReportIsChargedBeforeItIsBuilt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, built := smallLedger(), 0
		report := func(size int) (*httptest.ResponseRecorder, int64) {
			r, charge := chargedRequest(t, l, "")
			defer charge.Release()
			w, meanwhile := httptest.NewRecorder(), int64(reportBytes)
			ServeReport(w, r, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				built++
				meanwhile = charge.Held(quota.Bytes)
				WriteJSON(w, http.StatusAccepted, make([]byte, size))
			}))
			require.EqualValues(t, reportBytes, meanwhile)
			return w, charge.Held(quota.Bytes)
		}
		for _, size := range []int{100, reportBytes + 1} {
			w, held := report(size)
			require.Equal(t, []any{http.StatusAccepted, "application/json", size}, []any{w.Code, w.Header().Get("Content-Type"), w.Body.Len()})
			require.InDelta(t, 1.25*float64(size), held, 0.25*float64(size))
		}
		w, _ := report(2 * reportBytes)
		require.Equal(t, http.StatusRequestEntityTooLarge, w.Code)
		require.Empty(t, w.Header().Get("Content-Length"))

		_, other := chargedRequest(t, l, "")
		require.NoError(t, other.Hold(t.Context(), 3<<20))
		w, _ = report(100)
		require.Equal(t, http.StatusServiceUnavailable, w.Code)
		require.Equal(t, 3, built)
	})
}

// A browser ignores a policy that is given twice.
func TestAForwardedAnswerHasTheBrowserFieldsOnce(t *testing.T) {
	other := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { SetBrowserFields(w.Header()) }))
	defer other.Close()
	w := httptest.NewRecorder()
	SetBrowserFields(w.Header())
	r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", http.NoBody)
	require.NoError(t, Forward(other.Client(), w, r, other.Listener.Addr().String(), ClockTimeout))
	require.Equal(t, sameOrigin, w.Header()["Cross-Origin-Resource-Policy"])
}
