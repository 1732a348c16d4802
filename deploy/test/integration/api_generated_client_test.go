package integration

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/apiclient"
	"understudy.example/pkg/daemon/httpapi"
)

func openAPIFile() []byte {
	w := httptest.NewRecorder()
	httpapi.ServeOpenAPI(w, nil)
	return w.Body.Bytes()
}

func TestGeneratedClient_MatchesOpenAPIFile(t *testing.T) {
	sum, err := os.ReadFile("../internal/apiclient/openapi.sha256")
	require.NoError(t, err)
	require.Contains(t, string(sum), fmt.Sprintf("%x", sha256.Sum256(openAPIFile())),
		"the file has changed, so run: go generate ./deploy/test/internal/apiclient")
}

// One client uses the monitor and the other uses the standby. Neither retries.
func TestGeneratedClient_SurvivesFailover(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		primary, standby := c.allMaps()["orders"].Primary, "app1"
		if primary == standby {
			standby = "app2"
		}
		const rounds = 10
		halfway, ended := make(chan struct{}, 2), make(chan error, 2)
		for _, addr := range []string{monitorAddress, address(standby)} {
			api, err := apiclient.NewClientWithResponses("http://"+addr, apiclient.WithHTTPClient(c.http.http))
			require.NoError(t, err)
			go func() {
				var err error
				for i := 0; i < rounds && err == nil; i++ {
					err = useGeneratedClient(t.Context(), api, addr+"/", i)
					if i == 2 {
						halfway <- struct{}{}
					}
				}
				ended <- err
			}()
		}
		select {
		case <-halfway:
		case err := <-ended:
			require.Fail(t, "a client exited early", "%v", err)
		}
		time.Sleep(500 * time.Microsecond) // Let the next request start.
		c.crash(primary)
		require.Empty(t, ended)
		require.NoError(t, <-ended)
		require.NoError(t, <-ended)
		c.eventually("the standby has taken over", func() bool { return c.allMaps()["orders"].Primary == standby })
	})
}

// useGeneratedClient writes a key, moves it in a transaction and deletes it by prefix. A lost or duplicated write makes
// a later step fail.
func useGeneratedClient(ctx context.Context, api *apiclient.ClientWithResponses, prefix string, round int) error {
	key, value := prefix+"a//../b ?#%+é"+strconv.Itoa(round), []byte{0, 0xff, byte(round)}
	put, err := api.PutKeyWithBodyWithResponse(ctx, "orders", key, &apiclient.PutKeyParams{IfNoneMatch: new("*")},
		"application/octet-stream", bytes.NewReader(value))
	if err != nil || put.Headers204 == nil {
		return unexpectedResponse("put", put, err)
	}
	got, err := api.GetKeyWithResponse(ctx, "orders", key, nil)
	if err != nil || !bytes.Equal(got.Body, value) {
		return unexpectedResponse("get", got, err)
	}
	moved, err := api.TxnWithResponse(ctx, "orders", nil, apiclient.Transaction{
		If:   &[]apiclient.Condition{{Key: key, Etag: &put.Headers204.ETag}, {Key: prefix + "moved", Exists: new(false)}},
		Then: []apiclient.Change{{Key: key, Delete: new(true)}, {Key: prefix + "moved", Base64: &value}},
	})
	if err != nil || moved.StatusCode() != http.StatusNoContent {
		return unexpectedResponse("txn", moved, err)
	}
	page, err := api.ListKeysWithResponse(ctx, "orders", &apiclient.ListKeysParams{Prefix: &prefix})
	if err != nil || page.JSON200 == nil || len(page.JSON200.Items) != 1 || !bytes.Equal(*page.JSON200.Items[0].Base64, value) {
		return unexpectedResponse("list", page, err)
	}
	deleted, err := api.DeletePrefixWithResponse(ctx, "orders", &apiclient.DeletePrefixParams{Prefix: prefix, Yes: prefix})
	if err != nil || deleted.JSON200 == nil || *deleted.JSON200.Deleted != 1 {
		return unexpectedResponse("delete", deleted, err)
	}
	return nil
}

func unexpectedResponse(step string, response interface{ GetBody() []byte }, err error) error {
	if err != nil {
		return fmt.Errorf("%s: %w", step, err)
	}
	return fmt.Errorf("%s: unexpected response %q", step, response.GetBody())
}
