package httpx

import (
	"io"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// slowReader delays each read by a millisecond.
type slowReader struct{ io.Reader }

func (r slowReader) Read(p []byte) (int, error) {
	time.Sleep(time.Millisecond)
	return r.Reader.Read(p)
}

// These bodies need more memory after their initial charges, which together exhaust the quota.
func TestReadJSON_GrowingBodiesDoNotDeadlock(t *testing.T) {
	values := "[" + strings.Repeat(`"`+strings.Repeat("v", 47)+`",`, 2000) + "0]"
	for name, length := range map[string]int64{"many values": int64(len(values)), "no length": -1} {
		synctest.Test(t, func(t *testing.T) {
			l, done := smallLedger(), make(chan error, 60)
			for range cap(done) {
				r, charge := chargedRequest(t, l, values)
				r.Body, r.ContentLength = io.NopCloser(slowReader{r.Body}), length
				go func() {
					defer charge.Release()
					_, err := ReadJSON(httptest.NewRecorder(), r, 1<<20)
					time.Sleep(time.Millisecond)
					done <- err
				}()
			}
			start, failed := time.Now(), 0
			for range cap(done) {
				if <-done != nil {
					failed++
				}
			}
			require.Zero(t, failed, name)
			require.Less(t, time.Since(start), time.Second, name)
		})
	}
}
