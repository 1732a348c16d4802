package httpapi

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/httpx"
)

// chargedFixture charges requests like package httpd. Its only caller has a quota of 8 MiB, of which large requests may
// use 7.
type chargedFixture struct {
	*fixture
	ledger *quota.Ledger
	onSend int64 // peak charge while a response was being written
}

func newChargedFixture(t *testing.T, pairs ...string) *chargedFixture {
	t.Helper()
	limits := quota.Limits{Clients: quota.Amounts{quota.Bytes: 16 << 20}}
	return &chargedFixture{fixture: newFixture(t, pairs...), ledger: quota.NewLedger(limits, nil)}
}

func (f *chargedFixture) charge() quota.Charge {
	return f.ledger.Account(quota.Caller{Kind: quota.User, Name: "ann"}).Charge()
}

func (f *chargedFixture) do(method, target, body string) *httptest.ResponseRecorder {
	charge := &httpx.RequestCharge{Charge: f.charge()}
	defer charge.Release()
	w := httptest.NewRecorder()
	f.onSend = 0
	f.api.ServeHTTP(sendingWriter{w, f}, httptest.NewRequestWithContext(httpx.WithCharge(f.t.Context(), charge), method, target, strings.NewReader(body)))
	return w
}

type sendingWriter struct {
	http.ResponseWriter
	fixture *chargedFixture
}

func (s sendingWriter) Write(b []byte) (int, error) {
	s.fixture.onSend = max(s.fixture.onSend, s.fixture.ledger.Used(quota.Bytes))
	return s.ResponseWriter.Write(b)
}

// Large bodies and responses wait for memory until a timeout. Small ones proceed.
func TestQuota_LargeRequestsWaitForMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		value := strings.Repeat("v", kv.MaxValue)
		f := newChargedFixture(t, "large", value, "text", value[:10<<10])
		other := f.charge()
		require.NoError(t, other.TryAdd(quota.Bytes, 7<<20))
		for _, r := range [][3]string{{"PUT", "/v1/kv/a", value}, {"GET", "/v1/kv/large"}, {"GET", "/v1/kv"}, {"GET", "/v1/state"}} {
			start := time.Now()
			requireError(t, f.do(r[0], r[1], r[2]), http.StatusServiceUnavailable, problem.Overloaded, "quota exceeded")
			require.Equal(t, quota.WaitTimeout, time.Since(start))
		}
		require.Equal(t, http.StatusNoContent, f.do("PUT", "/v1/kv/a", "small").Code)
		require.JSONEq(t, `{"items":[{"key":"text","value":"`+value[:10<<10]+`","etag":"\"3\""}]}`,
			f.do("GET", "/v1/kv?prefix=text", "").Body.String())

		time.AfterFunc(time.Second, other.Release)
		require.Equal(t, http.StatusNoContent, f.do("PUT", "/v1/kv/a", value).Code)
		require.Zero(t, f.ledger.Used(quota.Bytes), "all charges are released")
	})
}

func TestQuota_ChargesResponseWhileSending(t *testing.T) {
	for _, size := range []int{1, 100 << 10} {
		f := newChargedFixture(t, "a", strings.Repeat("v", size))
		for _, target := range []string{"/v1/kv/a", "/v1/kv", "/v1/state", "/v1/state"} {
			require.Equal(t, http.StatusOK, f.do("GET", target, "").Code)
			require.GreaterOrEqual(t, f.onSend, int64(size), target)
			require.Zero(t, f.ledger.Used(quota.Bytes))
		}
	}
}

func TestQuota_ChargesPatchBeforeDecoding(t *testing.T) {
	f := newChargedFixture(t)
	var patch strings.Builder
	for i := range 30_000 {
		_, _ = fmt.Fprintf(&patch, `,"%d":""`, i)
	}
	requireError(t, f.do("PATCH", "/v1/state", `{"a":""`+patch.String()+"}"), http.StatusRequestEntityTooLarge,
		problem.TooLarge, "split it into smaller requests")
	require.Empty(t, f.writes)
	require.Equal(t, http.StatusOK, f.do("PATCH", "/v1/state", `{"a":"`+strings.Repeat(`\",`, 30_000)+`"}`).Code, "this is one value")
}

// A response does not retain its value while it waits for memory, so it returns the value that is current after the
// wait.
func TestQuota_RereadsResponseAfterWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, target := range []string{"/v1/kv/a", "/v1/kv", "/v1/state"} {
			f := newChargedFixture(t, "a", strings.Repeat("old", kv.PageBytes))
			other := f.charge()
			require.NoError(t, other.TryAdd(quota.Bytes, 7<<20))
			time.AfterFunc(time.Second, func() {
				f.set("a", "new")
				other.Release()
			})
			require.Contains(t, f.do("GET", target, "").Body.String(), "new", target)
			require.Zero(t, f.ledger.Used(quota.Bytes))
		}
	})
}

// A watch waits for memory longer than a request does, and then resumes with the event that it dropped.
func TestQuota_WatchWaitsForMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		value := strings.Repeat("v", kv.PageBytes)
		f := newChargedFixture(t, "a", "small", "b", value, "c", "small")
		other := f.charge()
		require.NoError(t, other.TryAdd(quota.Bytes, 7<<20))
		time.AfterFunc(3*quota.WaitTimeout, other.Release)
		c := &changeReader{service: f.api.Service, request: kv.WatchRequest{End: kv.NoEnd, After: 2}, memory: f.charge()}
		require.NoError(t, c.open(t.Context()))
		out := newJSONWriter(httptest.NewRecorder())
		e, err := c.next(t.Context(), time.Second, out)
		require.NoError(t, err)
		require.Equal(t, "b", e.Entries[0].Key)
		require.EqualValues(t, e.Size()-smallEventBytes, f.ledger.Used(quota.Bytes))
		e, err = c.next(t.Context(), time.Second, out)
		require.NoError(t, err)
		require.Equal(t, "c", e.Entries[0].Key)
		require.Zero(t, f.ledger.Used(quota.Bytes))
		c.close()
	})
}
