package replica

import (
	"context"
	"io"
	"net/http"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
)

// The primary skips ten blocks, each taking the same time, before it sends the rest of the snapshot.
func TestDownload_WaitsWhilePrimarySkips(t *testing.T) {
	for perBlock, want := range map[time.Duration]error{
		snapshotStallTimeout - time.Second: nil,
		snapshotStallTimeout + time.Second: os.ErrDeadlineExceeded,
	} {
		synctest.Test(t, func(t *testing.T) {
			network := memnet.New(1)
			defer network.Close()
			ln, err := network.Host("a").Listen(t.Context(), "a:1")
			require.NoError(t, err)
			server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				w.Header().Set(headerTransfer, "id")
				response := &snapshotResponse{w: w, aborted: t.Context()}
				for range 10 {
					_, _ = progressWriter{io.Discard, response}.Write([]byte("skipped"))
					time.Sleep(perBlock)
				}
				_, _ = response.Write([]byte("the "))
				_, _ = progressWriter{response, response}.Write([]byte("rest"))
			})}
			go func() { _ = server.Serve(ln) }()
			defer func() { _ = server.Shutdown(context.WithoutCancel(t.Context())) }()

			s := &standby{opts: &Options{Dial: network.Host("b").Dial}}
			client := &http.Client{Transport: &http.Transport{DialContext: s.dialSnapshot, DisableKeepAlives: true}}
			d := &download{ctx: t.Context(), standby: s, client: client, address: "a:1", id: "id", offset: 70}
			require.ErrorIs(t, d.open(), want)
			require.ErrorContains(t, *s.fault.Load(), "the primary is preparing the rest")
			if want == nil {
				defer d.body.Close()
				rest, err := io.ReadAll(d.body)
				require.NoError(t, err)
				require.Equal(t, "the rest", string(rest))
			}
		})
	}
}
