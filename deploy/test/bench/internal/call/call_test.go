package call

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/understudy/understudytest"
)

func TestCallers_IncrementAndSetTTLs(t *testing.T) {
	cluster := understudytest.NewCluster(t)
	client := cluster.Client()
	options := cluster.Options()
	overHTTP := NewHTTP(FixedTarget(options.Monitors[0]), time.Minute)
	overHTTP.Dial = options.Dial
	defer overHTTP.Close()

	for _, caller := range []Caller{overHTTP, NewLibrary(client, time.Minute)} {
		for _, step := range []struct {
			request Request
			body    string
			ttl     time.Duration
		}{
			{Request{Method: http.MethodPut, Key: "k", Body: []byte("1"), TTL: time.Hour}, "", time.Hour},
			{Request{Method: http.MethodPost, Key: "k", Increment: true}, "2", time.Hour},
			{Request{Method: http.MethodPost, Key: "k", TTL: 2 * time.Hour}, "2", 2 * time.Hour},
		} {
			require.Equal(t, step.body, string(caller.Call(t.Context(), step.request).Body))
			remaining, _, err := client.TTL(t.Context(), "k")
			require.NoError(t, err)
			require.Equal(t, step.ttl, remaining.Round(time.Hour))
		}
	}
}
