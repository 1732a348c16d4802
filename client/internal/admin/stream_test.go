package admin

import (
	"io"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

var streamRequest = Request{Method: http.MethodGet, Path: "/", IsStreamed: true}

func TestStream_LimitsTimeWithoutProgress(t *testing.T) {
	const timeout = 5 * time.Second
	for name, c := range map[string]struct {
		serverPause, callerPause time.Duration
		want                     string
	}{
		"slow server":    {timeout - time.Millisecond, 0, "[1,2]"},
		"stalled server": {timeout + time.Millisecond, 0, "["},
		"slow caller":    {2 * timeout, time.Hour, "[1,2]"},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				monitor := f.monitor("m1", func(w http.ResponseWriter, _ *http.Request) {
					for _, character := range "[1,2]" {
						_, _ = io.WriteString(w, string(character))
						_ = http.NewResponseController(w).Flush()
						time.Sleep(c.serverPause)
					}
				})
				defer time.Sleep(time.Minute) // The handler may still be sleeping.

				response, err := f.client(timeout, monitor).Do(t.Context(), streamRequest)
				require.NoError(t, err)
				defer response.Stream.Close()

				time.Sleep(c.callerPause)
				body, err := io.ReadAll(response.Stream)

				require.Equal(t, c.want, string(body))
				if c.want == "[" {
					require.EqualError(t, err, "read from m1:8080: no data for 5s")
				} else {
					require.NoError(t, err)
				}
			})
		})
	}
}

func TestAfter_StartsAtNextMonitor(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		respond := func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "{}") }
		first, second := f.monitor("m1", respond), f.monitor("m2", respond)
		c := f.client(time.Second, first, second)

		for _, want := range []string{first, second, first} {
			response, err := c.Do(t.Context(), streamRequest)
			require.NoError(t, err)
			response.Stream.Close()

			require.Equal(t, want, response.Stream.address)
			c = c.After(response.Stream)
		}
	})
}
